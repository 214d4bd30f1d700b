"""The worker, through which every training loop runs its algorithm."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Unpack, cast

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms import spec
from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.batch_queue import BatchQueue
from pushreduce.algorithms.base.local_update import without_gradients
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.algorithms.worker.host_weights import ReplicatedWeights
from pushreduce.algorithms.worker.host_worker import HostWorker
from pushreduce.algorithms.worker.sharding import is_sharded
from pushreduce.algorithms.worker.sharding.lockstep import Activity
from pushreduce.algorithms.worker.utilisation import UtilisationMeter
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import NoLockedVectorsError
from pushreduce.communication.interface.host_network import HostNetwork

if TYPE_CHECKING:
    from pushreduce.algorithms.worker.membership.algorithm import ChangingRounds
    from pushreduce.algorithms.worker.membership.host import LiveHost
    from pushreduce.algorithms.worker.sharding.weights import ShardedWeights


class Worker:
    """One rank's algorithm, from its creation to its replacement or end. The constructor is collective.

    `pushreduce train` uses this class as it is. A script may also load weights, clip gradients and make collective
    calls at any time, so `DistributedOptimizer` uses `GuardedWorker`, which surrounds these methods with checks.

    Args:
        build: Creates the algorithm that synchronises the given parameters.
    """

    parameters: list[nn.Parameter]
    """The parameters that the algorithm synchronises."""
    live: LiveHost | None
    """This rank's side of a host that may come and go, or None if the job's hosts are fixed."""
    sharded: ShardedWeights | None
    """This rank's shards, or None if it has the whole model."""

    def __init__(
        self, parameters: list[nn.Parameter], build: Callable[[list[nn.Parameter]], Algorithm]
    ) -> None:
        self._build = build
        self.is_closed = self._is_accumulating = False
        self._start(parameters)
        ranks = self.algorithm.communicator
        self.utilisation = UtilisationMeter(ranks.size)
        self.batch_queue = self.live.queue if self.live else BatchQueue(ranks.rank, ranks.size)
        """This rank's part of the batches, for a caller that shares out the data. See `await_batch`."""
        self.algorithm.deal_batches_to(self.batch_queue)

    @property
    def gradients(self) -> list[torch.Tensor]:
        """The gradients of those parameters, or of this rank's shards, as far as they exist."""
        parameters = self.parameters if self.sharded is None else self.sharded.shards.parameters
        return [parameter.grad for parameter in parameters if parameter.grad is not None]

    @property
    def live_leader(self) -> ChangingRounds | None:
        """The algorithm between the hosts, if they come and go and this is a host's first rank."""
        return self.live.leader if self.live else None

    def step(self, num_samples: int | None, *, loss_divisor: int | None = None, weight: float = 1.0) -> None:
        """Takes a step with the arguments of `Algorithm.step`. If `num_samples` is None, it has no gradient.

        Args:
            weight: The gradients are first multiplied by this.
        """
        self.utilisation.count_step(self.algorithm.stats.blocked_seconds)
        if num_samples is None:
            self.algorithm.skip_step()
            return
        if weight != 1.0:
            torch_private.foreach_mul_(self.gradients, weight)
        self.batch_queue.count_step()
        if loss_divisor is None:  # A user's algorithm may override `step` without that argument.
            self.algorithm.step(num_samples)
        else:
            self.algorithm.step(num_samples, loss_divisor=loss_divisor)

    def await_batch(self, before: float = math.inf) -> bool:
        """Returns whether this rank gets another batch with a number below `before`, which it can then draw.

        At their own pace, workers get their batches from the algorithm's rounds, so this may take part in rounds
        without a step. Otherwise the ranks take turns. The ranks of a sharded host wait together, and learn whether any
        of them gets a batch.
        """
        queue = self.batch_queue
        ranks = self.algorithm.communicator
        while True:
            has_own = queue.has_batch(before)
            awaits = queue.awaits_assignment(before)
            has_batch, awaits, is_empty = self.on_any_shard(has_own, awaits, awaits and not queue.numbers)
            # With join, the last wait ends only when the other hosts have used their batches. A sharded host must
            # use its own first, or two such hosts would wait for each other.
            if not (is_empty or (awaits and not has_batch)):
                break
            if self.live and self.live.is_stopping:
                break  # The other hosts may never come.
            if self.algorithm.has_own_pace:
                # The caller may be accumulating them.
                with self.setting_gradients_aside(self.algorithm.optimizer):
                    self.step(None)
            elif queue.awaits_assignment(before):
                queue.receive(
                    range(queue.end, queue.end + ranks.size)[ranks.rank :: ranks.size], queue.end + ranks.size
                )
        if not has_own:
            queue.move_past(before)
        return has_batch and not is_empty

    def on_any_shard(self, *facts: bool) -> list[bool]:
        """Returns for each fact whether it holds on this rank, or on another one that shards the model with it."""
        if self.sharded is None:
            return list(facts)
        return [any(flags) for flags in self.sharded.lockstep.gather(Activity.DRAW, *facts)]

    @contextmanager
    def setting_gradients_aside(self, optimizer: torch.optim.Optimizer) -> Iterator[None]:
        """Surrounds rounds in which this rank takes no step, so that they neither use nor change its gradients."""
        lent = (
            self.algorithm.weights.gradients_in_exchange() if isinstance(self.algorithm, HostWorker) else []
        )
        values = [tensor.to("cpu", copy=True) for tensor in lent]
        with without_gradients([*self.parameters, *parameters_of(optimizer)]):
            yield
        for gradient, before in zip(lent, values, strict=True):
            gradient.copy_(before)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Returns a context in which `backward()` only accumulates this rank's gradients."""
        before = self._is_accumulating
        self._is_accumulating = True
        try:
            with self.algorithm.accumulating():
                yield
        finally:
            self._is_accumulating = before

    def finish(self) -> None:
        """Drains the algorithm, which means that it completes all communication. All ranks must call it."""
        self.algorithm.finish()
        self._reassign()

    def _reassign(self) -> None:
        if self.algorithm.has_own_pace:
            self.batch_queue.reassign(self.algorithm.communicator)

    def consensus(self) -> AbstractContextManager[None]:
        """Returns a context in which the model is the mean of all workers' models. All ranks must enter it."""
        return self.algorithm.consensus()

    def rebuild(self, parameters: list[nn.Parameter]) -> None:
        """Replaces the drained algorithm by a new result of `build`. All ranks must call it."""
        previous = self.algorithm
        shards = self.sharded.shards.parameters if self.sharded else []
        self._stop()
        previous.discard_state()
        # The script may have frozen some of them for a while, and a new algorithm would leave those out.
        with unfrozen([*parameters, *shards]), previous.parameters.handed_over():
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
        self.algorithm = algorithm = self._build(parameters)
        self.parameters = algorithm.parameters.parameters
        self.live = self.sharded = None
        if isinstance(algorithm, HostWorker):
            if algorithm.has_changing_peers:
                self.live = cast("LiveHost", algorithm.assigner)
            if not isinstance(algorithm.weights, ReplicatedWeights):
                self.sharded = cast("ShardedWeights", algorithm.weights)

    def _stop(self) -> None:
        self.algorithm.close()


@contextmanager
def unfrozen(parameters: list[nn.Parameter]) -> Iterator[None]:
    """Returns a context in which all `parameters` require a gradient."""
    frozen = [parameter.requires_grad_() for parameter in parameters if not parameter.requires_grad]
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)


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
    join: str | Callable[[], HostNetwork] | None = None,
    **shared: Unpack[Shared],
) -> Algorithm:
    """Creates the named algorithm. It is collective.

    Args:
        settings: the algorithm's own settings, or None for its defaults.
        worker: "process" makes each rank a worker, and "host" makes all ranks of a host one worker. A model that
            FSDP2 has sharded implies "host".
        seed: the seed of the algorithm's random choices. It must be the same on all ranks.
        drop_in: whether to use the implementation for existing training loops, if the algorithm has a separate one.
        join: the list of hosts of a job whose hosts come and go, or a function that returns their network. The ranks
            then are those of one host.
        shared: see `Algorithm`.

    Raises:
        ValueError: if no such algorithm is registered. See also `Algorithm` and `HostWorker`.
    """
    sharded = None
    if is_sharded(model):
        from pushreduce.algorithms.worker.sharding.weights import ShardedWeights  # FSDP is slow to import.

        sharded = ShardedWeights(name, settings, model, optimizer, communicator, shared)
        model = sharded.shards.whole_model
        optimizer = sharded.stand_in
        shared = {}
    live = None
    if join is not None:
        from pushreduce.algorithms.worker.membership.host import (
            LiveHost,  # Fixed hosts do not need this package.
        )

        live = LiveHost(model, optimizer, communicator, settings, join)
    implementation = spec(name).load_implementation(settings, drop_in=drop_in)
    if sharded is not None and not spec(name).among_hosts:  # The backward passes average the gradients.
        from pushreduce.algorithms.worker.sharding.synchronous import CountingSteps

        implementation = CountingSteps

    def build_among(workers: Communicator) -> Algorithm:
        try:
            algorithm: Algorithm = implementation(model, optimizer, workers, settings, seed=seed, **shared)
        except NoLockedVectorsError as error:
            raise NoLockedVectorsError(f"{spec(name).title} ({name}) {error}") from None
        return algorithm

    if worker != "host" and sharded is None and live is None:
        return build_among(communicator)
    if sharded is None and not spec(name).among_hosts:
        raise ValueError(
            f"{spec(name).title} averages over all ranks, so hosts as workers change nothing: use process workers"
        )
    build = partial(live.build_leader, sharded, shared) if live else build_among
    with sharded.handed_over() if sharded else nullcontext():
        host = HostWorker(model, optimizer, communicator, build, weights=sharded, assigner=live, **shared)
    host.settings = settings
    return host
