"""The worker, through which every training loop runs its algorithm."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms import spec
from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.batch_queue import BatchQueue
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import NoLockedVectorsError
from pushreduce.engine.host_worker import HostWorker
from pushreduce.engine.membership.algorithm import ChangingRounds
from pushreduce.engine.membership.host import LiveHost
from pushreduce.engine.sharding import is_sharded

if TYPE_CHECKING:
    from typing_extensions import Unpack


class Worker:
    """One rank's algorithm, from its creation to its replacement or end. The constructor is collective.

    `pushreduce train` uses this class as it is. A script may also load weights, clip gradients and make collective
    calls at any time, so `DistributedOptimizer` uses `GuardedWorker`, which surrounds these methods with checks.

    Args:
        build: Creates the algorithm that synchronises the given parameters.
    """

    def __init__(
        self, parameters: list[nn.Parameter], build: Callable[[list[nn.Parameter]], Algorithm]
    ) -> None:
        self._build = build
        self.is_closed = self._is_accumulating = False
        self._start(parameters)
        ranks = self.algorithm.communicator
        self.batch_queue = self.live.queue if self.live else BatchQueue(ranks.rank, ranks.size)
        """This rank's part of the batches, for a caller that shares out the data. See `await_batch`."""
        self.algorithm.deal_batches_to(self.batch_queue)

    @property
    def parameters(self) -> list[nn.Parameter]:
        """The parameters that the algorithm synchronises."""
        return self.algorithm.parameters.parameters

    @property
    def live(self) -> LiveHost | None:
        """The algorithm, if the job's hosts come and go."""
        return self.algorithm if isinstance(self.algorithm, LiveHost) else None

    @property
    def live_leader(self) -> ChangingRounds | None:
        """The algorithm between the hosts, if they come and go and this is a host's first rank."""
        return self.live.leader if self.live else None

    @property
    def syncs_after_backward(self) -> bool:
        """Whether a backward pass may communicate now."""
        return not self._is_accumulating

    def step(self, num_samples: int | None, *, loss_divisor: int | None = None) -> None:
        """Takes a step with the arguments of `Algorithm.step`. If `num_samples` is None, it has no gradient."""
        if num_samples is None:
            self.algorithm.skip_step()
            return
        self.batch_queue.count_step()
        if loss_divisor is None:  # A user's algorithm may override `step` without that argument.
            self.algorithm.step(num_samples)
        else:
            self.algorithm.step(num_samples, loss_divisor=loss_divisor)

    def await_batch(self, before: float = math.inf) -> bool:
        """Returns whether this rank gets another batch with a number below `before`, which it can then draw.

        At their own pace, workers get their batches from the algorithm's rounds, so this may take part in rounds
        without a step. Otherwise the ranks take turns.
        """
        queue, ranks = self.batch_queue, self.algorithm.communicator
        while queue.awaits_deal(before):
            if self.live and self.live.is_stopping:
                break  # The other hosts may never come.
            if self.algorithm.has_own_pace:
                # The caller may be accumulating them.
                with self._setting_gradients_aside(self.algorithm.optimizer):
                    self.step(None)
            else:
                queue.receive(
                    range(queue.end, queue.end + ranks.size)[ranks.rank :: ranks.size], queue.end + ranks.size
                )
        has_batch = bool(queue.numbers) and queue.next_number < before
        if not has_batch:
            queue.pass_over(before)
        return has_batch

    @contextmanager
    def _setting_gradients_aside(self, optimizer: torch.optim.Optimizer) -> Iterator[None]:
        """Surrounds rounds in which this rank takes no step, so that they neither use nor change its gradients."""
        lent = self.algorithm.gradients_in_exchange() if isinstance(self.algorithm, HostWorker) else []
        values = [each.to("cpu", copy=True) for each in lent]
        with without_gradients([*self.parameters, *parameters_of(optimizer)]):
            yield
        for gradient, before in zip(lent, values, strict=True):
            gradient.copy_(before)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Returns a context in which `backward()` only accumulates this rank's gradients."""
        before, self._is_accumulating = self._is_accumulating, True
        try:
            with self.algorithm.accumulating():
                yield
        finally:
            self._is_accumulating = before

    def finish(self) -> None:
        """Drains the algorithm, which means that it completes all communication. All ranks must call it."""
        self.algorithm.finish()
        self._deal_again()

    def _deal_again(self) -> None:
        if self.algorithm.has_own_pace:
            self.batch_queue.deal_again(self.algorithm.communicator)

    def consensus(self) -> AbstractContextManager[None]:
        """Returns a context in which the model is the mean of all workers' models. All ranks must enter it."""
        return self.algorithm.consensus()

    def rebuild(self, parameters: list[nn.Parameter]) -> None:
        """Replaces the drained algorithm by a new result of `build`. All ranks must call it."""
        previous = self.algorithm
        self._stop()
        previous.discard_state()
        # The script may have frozen some of them for a while, and a new algorithm would leave those out.
        with unfrozen(parameters), previous.parameters.handed_over():
            self._start(parameters)
        self.algorithm.deal_batches_to(self.batch_queue)
        if previous.progress.stop_requested:
            self.algorithm.request_stop()
        self.algorithm.begin_at(previous.progress.samples)
        self.algorithm.stats.add_totals(previous.stats)

    def close(self) -> None:
        """Releases the algorithm's resources. All ranks must call it."""
        self._stop()
        self.is_closed = True

    def _start(self, parameters: list[nn.Parameter]) -> None:
        self.algorithm = self._build(parameters)

    def _stop(self) -> None:
        self.algorithm.close()


@contextmanager
def unfrozen(parameters: list[nn.Parameter]) -> Iterator[None]:
    """Returns a context in which all `parameters` require a gradient."""
    frozen = [each.requires_grad_() for each in parameters if not each.requires_grad]
    try:
        yield
    finally:
        for each in frozen:
            each.requires_grad_(False)


@contextmanager
def without_gradients(parameters: Iterable[nn.Parameter]) -> Iterator[None]:
    """Sets the gradients aside, so that no update uses or changes them."""
    gradients = {each: each.grad for each in parameters}
    for parameter in gradients:
        parameter.grad = None
    try:
        yield
    finally:
        for parameter, gradient in gradients.items():
            parameter.grad = gradient


def build_algorithm(
    name: str,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    communicator: Communicator,
    settings: Any = None,
    *,
    worker: str = "process",
    seed: int = 0,
    drop_in: bool = False,
    join: str | None = None,
    **shared: Unpack[Shared],
) -> Algorithm:
    """Creates the named algorithm. It is collective.

    Args:
        settings: the algorithm's own settings, or None for its defaults.
        worker: "process" makes each rank a worker, and "host" makes all ranks of a host one worker. A model that
            FSDP2 has sharded implies "host".
        seed: the seed of the algorithm's random choices. It must be the same on all ranks.
        drop_in: whether to use the implementation for existing training loops, if the algorithm has a separate one.
        join: the list of hosts of a job whose hosts come and go. The ranks then are those of one host.
        shared: see `Algorithm`.

    Raises:
        ValueError: if no such algorithm is registered. See also `Algorithm` and `HostWorker`.
    """
    if join is not None:
        if is_sharded(model):
            raise ValueError("a host that shards the model cannot come and go: remove fully_shard or join")
        return LiveHost(model, optimizer, communicator, settings, join, **shared)
    if is_sharded(model):
        from pushreduce.engine.sharding.host_worker import ShardedHostWorker

        return ShardedHostWorker(name, model, optimizer, communicator, settings, seed=seed, **shared)
    implementation = spec(name).load_implementation(settings, drop_in=drop_in)

    def build_among(workers: Communicator) -> Algorithm:
        try:
            algorithm: Algorithm = implementation(model, optimizer, workers, settings, seed=seed, **shared)
        except NoLockedVectorsError as error:
            raise NoLockedVectorsError(f"{spec(name).title} ({name}) {error}") from None
        return algorithm

    if worker == "host":
        if not spec(name).among_hosts:
            raise ValueError(
                f"{spec(name).title} averages over all ranks, so hosts as workers change nothing: use process workers"
            )
        host_worker = HostWorker(model, optimizer, communicator, build_among, **shared)
        host_worker.settings = settings
        return host_worker
    return build_among(communicator)
