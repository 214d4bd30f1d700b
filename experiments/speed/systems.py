"""The systems that are measured, by the names that pieces.py has: how a worker trains with others.

Ours are built by the catalogue of algorithms. PyTorch's own run over gloo, on the same links.
"""

from __future__ import annotations

import os
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import pieces
import torch
from torch import nn
from torch.distributed import TCPStore
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook, fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import (
    PostLocalSGDState,
    post_localSGD_hook,
)
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from worker import BATCH_SIZE, Worker

from pushreduce import algorithms
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.training.settings.emulation import EmulationSettings

Hook = tuple[Any, Callable[..., Any]]


class Ours(Worker):
    """One of this package's algorithms.

    Args:
        algorithm: its name in the catalogue.
        overlap: whether gradients may be sent while `backward()` still runs.
        settings: the algorithm's own, where they are not its defaults.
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
        self._algorithm = algorithms.build(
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
    """Horovod's own."""

    def __init__(self, communicator: Communicator, compute: EmulationSettings) -> None:
        import horovod.torch as hvd

        super().__init__(communicator, compute)
        self.optimizer = hvd.DistributedOptimizer(
            self.optimizer, named_parameters=self.model.named_parameters()
        )


class DDP(Worker):
    """PyTorch's wrapper.

    Args:
        bucket_mb: gradients that are sent together; None: its default.
        hook: how they are, its state first; None: in full, by an all-reduce.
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
    """PyTorch's post-local SGD: after some steps of DDP's, the mean of the weights every `period` steps."""

    def __init__(self, communicator: Communicator, compute: EmulationSettings, period: int) -> None:
        # So many that a block ends with an average; a host has one rank, and so nothing to average inside.
        num_ddp_steps = period - 1
        state = PostLocalSGDState(None, None, num_ddp_steps, post_local_gradient_allreduce=False)
        super().__init__(communicator, compute, hook=(state, post_localSGD_hook))
        averager = PeriodicModelAverager(period, warmup_steps=num_ddp_steps)
        self.optimizer = PostLocalSGDOptimizer(self.optimizer, averager)


class TorchftDiLoCo(Worker):
    """torchft's DiLoCo: every `period` steps an outer one with the mean of what workers have done.

    Each worker is a replica group of its own. A lighthouse, on the first host, says who takes part.
    """

    def __init__(self, communicator: Communicator, compute: EmulationSettings, period: int) -> None:
        os.environ.setdefault("RUST_LOG", "error")  # else it says a dozen things in every outer step
        from torchft import Manager, ProcessGroupGloo
        from torchft.coordination import LighthouseServer
        from torchft.local_sgd import DiLoCo

        super().__init__(communicator, compute)
        host, size = socket.gethostname(), communicator.size
        self._lighthouse = communicator.rank == 0 and LighthouseServer(bind="[::]:0", min_replicas=size)
        address = communicator.allgather(self._lighthouse and self._lighthouse.address())[0]
        self._store = TCPStore(host, 0, is_master=True, wait_for_workers=False)
        self._manager = Manager(
            pg=ProcessGroupGloo(),
            load_state_dict=None,
            state_dict=None,
            min_replica_size=size,
            use_async_quorum=False,
            rank=0,
            world_size=1,
            store_addr=host,
            store_port=self._store.port,
            lighthouse_addr=address,
            replica_id=f"worker{communicator.rank}",
            init_sync=False,
        )
        outer = torch.optim.SGD(self.model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        DiLoCo(self._manager, [self.model], self.optimizer, outer, sync_every=period).__enter__()

    def close(self) -> None:
        self.communicator.barrier()
        self._manager.shutdown()
        if self._lighthouse:
            self._lighthouse.shutdown()


def _power_sgd(communicator: Communicator, compute: EmulationSettings, rank: int) -> DDP:
    """From the third step on, the first that it may be.

    In one bucket, since with several it hangs: a thread of gloo waits in it for an all-reduce that needs another one,
    and there are two.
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
    "Pipe-SGD(1)": partial(Ours, algorithm="pipesgd", damped_rank=0),
    pieces.DAMPED: partial(Ours, algorithm="pipesgd"),
    pieces.FACTORED: partial(Ours, algorithm="pipesgd", sent_rank=8),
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
"""How each is built. Collective."""
