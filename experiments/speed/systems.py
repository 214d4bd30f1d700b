"""The systems that are measured, under their names in pieces.py. Each defines how a worker trains with the others.

The algorithm registry builds those of pushreduce. PyTorch's systems run over gloo on the same links.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from typing import Any

from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook, fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import (
    PostLocalSGDState,
    post_localSGD_hook,
)
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer

from experiments.harness.peers import torchft_diloco
from experiments.speed import pieces
from experiments.speed.worker import BATCH_SIZE, Worker
from pushreduce import algorithms
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.research.training.settings.training import EmulationSettings

Hook = tuple[Any, Callable[..., Any]]


class Ours(Worker):
    """One of pushreduce's algorithms.

    Args:
        algorithm: its name in the registry.
        overlap: whether gradients may be sent while `backward()` is still running.
        settings: the algorithm's settings that differ from its defaults.
    """

    def __init__(
        self,
        communicator: Communicator,
        compute: EmulationSettings,
        algorithm: str,
        *,
        overlap: bool = True,
        **settings: Any,
    ) -> None:
        self._algorithm: Algorithm | None = None
        self._overlap = overlap
        super().__init__(communicator, compute)
        section = algorithms.spec(algorithm).settings
        self._algorithm = build_algorithm(
            algorithm, self.model, self.optimizer, communicator, section and section(**settings)
        )

    def in_backward(self) -> AbstractContextManager[None]:
        assert self._algorithm is not None
        return nullcontext() if self._overlap else self._algorithm.accumulating()

    def communication_seconds(self) -> float:
        return 0.0 if self._algorithm is None else self._algorithm.stats.communication_seconds

    def update(self) -> None:
        assert self._algorithm is not None
        self._algorithm.step(BATCH_SIZE)

    def steps_per_allreduce(self) -> Counter[int]:
        assert self._algorithm is not None
        return Counter(self._algorithm.stats.distributions["steps_per_allreduce"])

    def drain(self) -> None:
        assert self._algorithm is not None
        self._algorithm.finish()


class HorovodOptimizer(Worker):
    """Horovod's `DistributedOptimizer`."""

    def __init__(self, communicator: Communicator, compute: EmulationSettings) -> None:
        import horovod.torch as hvd

        super().__init__(communicator, compute)
        self.optimizer = hvd.DistributedOptimizer(
            self.optimizer, named_parameters=self.model.named_parameters()
        )


class DDP(Worker):
    """PyTorch's `DistributedDataParallel`.

    Args:
        bucket_mb: the size of a gradient bucket. If it is None, DDP's default applies.
        hook: the state and function of a communication hook. If it is None, full gradients are all-reduced.
    """

    def __init__(
        self,
        communicator: Communicator,
        compute: EmulationSettings,
        bucket_mb: float | None = pieces.DDP_BUCKET_MB,
        hook: Hook | None = None,
    ) -> None:
        super().__init__(communicator, compute)
        net = nn.parallel.DistributedDataParallel(self.model, bucket_cap_mb=bucket_mb)
        if hook is not None:
            net.register_comm_hook(*hook)
        self._net = net


class TorchLocalSGD(DDP):
    """PyTorch's post-local SGD, which takes some DDP steps and then averages the weights every `period` steps."""

    def __init__(self, communicator: Communicator, compute: EmulationSettings, period: int) -> None:
        # This number makes a block end with an average. Each host has one rank, so there is no in-host average.
        num_ddp_steps = period - 1
        state = PostLocalSGDState(None, None, num_ddp_steps, post_local_gradient_allreduce=False)
        super().__init__(communicator, compute, hook=(state, post_localSGD_hook))
        averager = PeriodicModelAverager(period, warmup_steps=num_ddp_steps)
        self.optimizer = PostLocalSGDOptimizer(self.optimizer, averager)


class TorchftDiLoCo(Worker):
    """torchft's DiLoCo, which takes an outer step with the workers' mean progress every `period` steps.

    Each worker is its own replica group. A lighthouse on the first host tracks the membership.
    """

    def __init__(self, communicator: Communicator, compute: EmulationSettings, period: int) -> None:
        super().__init__(communicator, compute)
        self._stack = ExitStack()
        ranks = communicator.rank, communicator.size, communicator.allgather
        self._stack.enter_context(torchft_diloco(self.model, self.optimizer, period, *ranks))

    def close(self) -> None:
        self._stack.close()


def _power_sgd(communicator: Communicator, compute: EmulationSettings, rank: int) -> DDP:
    """Builds DDP with PowerSGD, which compresses from the third step on, the earliest that PyTorch allows.

    It uses one bucket, because it deadlocks with several. Gloo has two threads, and the hook blocks one of them on an
    all-reduce that needs another.
    """
    state = PowerSGDState(
        None, matrix_approximation_rank=rank, start_powerSGD_iter=2, batch_tensors_with_same_shape=True
    )
    return DDP(communicator, compute, bucket_mb=None, hook=(state, powerSGD_hook))


SYSTEMS: dict[str, Callable[[Communicator, EmulationSettings], Worker]] = {
    "SGD-AR, no overlap": partial(Ours, algorithm="allreduce", overlap=False),
    "SGD-AR": partial(Ours, algorithm="allreduce"),
    "SGP": partial(Ours, algorithm="sgp"),
    pieces.NO_JITTER: partial(Ours, algorithm="sgp"),
    "OSGP(1)": partial(Ours, algorithm="sgp", tau=1),
    "LASGD(1)": partial(Ours, algorithm="lasgd", tau_max=1),
    "LASGD(5)": partial(Ours, algorithm="lasgd", tau_max=5),
    pieces.INTENSIVE: partial(Ours, algorithm="lasgd", tau_max=5),
    "D-PSGD": partial(Ours, algorithm="dpsgd"),
    "AD-PSGD": partial(Ours, algorithm="adpsgd"),
    "P-Reduce(2)": partial(Ours, algorithm="preduce"),
    "Local SGD(8)": partial(Ours, algorithm="localsgd", local_steps=8),
    "DiLoCo(8)": partial(
        Ours, algorithm="localsgd", local_steps=8, outer="nesterov", outer_lr=0.7, outer_momentum=0.9
    ),
    "CO2(8)": partial(Ours, algorithm="localsgd", local_steps=8, delay_steps=8),
    "Pipe-SGD(1)": partial(Ours, algorithm="pipesgd"),
    pieces.DAMPED: partial(Ours, algorithm="pipesgd", damped_rank=4),
    pieces.FACTORED: partial(Ours, algorithm="pipesgd", damped_rank=4, sent_rank=8),
    "PowerSGD(4)": partial(Ours, algorithm="powersgd"),
    "PowerSGD(4), feedback": partial(Ours, algorithm="powersgd", gradient_rest="feedback"),
    "EASGD(4), synchronous": partial(Ours, algorithm="easgd", centre_update="synchronous"),
    "EASGD(4), 4 shards": partial(Ours, algorithm="easgd", communication_period=4, centre_shards=4),
    "Parameter server, 4 ranks": partial(Ours, algorithm="parameter-server", servers=4),
    "Horovod": HorovodOptimizer,
    "DDP": DDP,
    pieces.ONE_BUCKET: partial(DDP, bucket_mb=None),
    pieces.BFLOAT16: partial(DDP, hook=(None, bf16_compress_hook)),
    pieces.FLOAT16: partial(DDP, hook=(None, fp16_compress_hook)),
    **{name: partial(_power_sgd, rank=rank) for name, rank in pieces.TORCH_POWER_SGD.items()},
    pieces.TORCH_LOCAL_SGD: partial(TorchLocalSGD, period=8),
    pieces.DILOCO: partial(TorchftDiLoCo, period=8),
}
"""The constructor of each system. All ranks must call it."""
