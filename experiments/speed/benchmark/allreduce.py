"""Compares the throughput of SGD-AR with that of Horovod's DistributedOptimizer and PyTorch DDP, on several ranks.

    mpirun -np 2 python -m experiments.speed.benchmark.allreduce --directory DIR --model cnn --pairs 20

The three systems take turns training the same model on the same batches, in the same loop and the same processes.
Only the averaging of gradients differs. A block of steps is timed from barrier to barrier. DDP averages over gloo
(TCP), and the other two over MPI.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from experiments.harness import timing
from experiments.speed.benchmark import workbench
from experiments.speed.benchmark.piece import parse_arguments
from pushreduce.algorithms.allreduce.algorithm import AllReduceSGD
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.health import shutdown

NUM_IMAGES = 4096


class OurLoop(workbench.BareLoop):
    """The bare loop with `AllReduceSGD`."""

    def __init__(self, model_name: str, batch_size: int, communicator: Communicator) -> None:
        super().__init__(model_name, batch_size, NUM_IMAGES)
        self.algorithm = AllReduceSGD(self.model, self.optimizer, communicator)

    def update(self) -> None:
        self.algorithm.step(self._batch_size)


class HorovodLoop(workbench.BareLoop):
    """The bare loop with Horovod's optimizer."""

    def __init__(self, model_name: str, batch_size: int) -> None:
        import horovod.torch as hvd

        super().__init__(model_name, batch_size, NUM_IMAGES)
        hvd.broadcast_parameters(self.model.state_dict(), root_rank=0)
        self.optimizer = hvd.DistributedOptimizer(
            self.optimizer, named_parameters=self.model.named_parameters()
        )


class DDPLoop(workbench.BareLoop):
    """The bare loop with PyTorch's `DistributedDataParallel`."""

    def __init__(self, model_name: str, batch_size: int) -> None:
        super().__init__(model_name, batch_size, NUM_IMAGES)
        self.model = DistributedDataParallel(self.model, broadcast_buffers=False)


def main() -> None:
    """Runs the benchmark and prints its results."""
    arguments = parse_arguments(__doc__)
    for message in ("`broadcast_buffers` is deprecated", "Grad strides do not match"):  # DDP warns.
        warnings.filterwarnings("ignore", message)
    communicator = workbench.start()
    rendezvous = arguments.directory / communicator.allgather(f"gloo-{os.getpid()}")[0]
    dist.init_process_group(
        "gloo", init_method=f"file://{rendezvous}", rank=communicator.rank, world_size=communicator.size
    )
    loops: list[workbench.BareLoop] = [
        OurLoop(arguments.model, arguments.batch_size, communicator),
        HorovodLoop(arguments.model, arguments.batch_size),
        DDPLoop(arguments.model, arguments.batch_size),
    ]
    for loop in loops:
        loop.run(arguments.warm_up)
    check_same_model(loops)  # Check early, because rounding errors grow over hundreds of steps.
    seconds: list[list[tuple[float, float]]] = [[] for _ in loops]
    for pair in range(arguments.pairs):
        for index in timing.in_turn(range(len(loops)), pair):
            seconds[index].append(timed_block(communicator, loops[index].run, arguments.steps))
    if communicator.rank == 0:
        ours, *others = np.array(seconds)  # [blocks, 2]
        for index, unit in enumerate(("", ", per processor s")):
            for name, theirs in zip(("Horovod", "DDP"), others, strict=True):
                timing.report(
                    f"SGD-AR over {name}{unit}",
                    values=(theirs[:, index] / ours[:, index]).tolist(),
                    a_step_ms=1e3 * float(np.median(ours[:, index])) / arguments.steps,
                    b_step_ms=1e3 * float(np.median(theirs[:, index])) / arguments.steps,
                    algorithm="allreduce",
                    model=arguments.model,
                    batch_size=arguments.batch_size,
                    num_ranks=communicator.size,
                )
    dist.destroy_process_group()
    communicator.barrier()
    shutdown.shut_down()


def timed_block(
    communicator: Communicator, run: Callable[[int], None], num_steps: int
) -> tuple[float, float]:
    """Returns the wall-clock seconds and this rank's CPU seconds until the last rank has finished the block."""
    communicator.barrier()
    watch = timing.Stopwatch()
    run(num_steps)
    communicator.barrier()
    return watch.read()


def check_same_model(loops: list[workbench.BareLoop]) -> None:
    """Checks that all three loops took the same steps on the same samples, so that they did the same work."""
    vectors = [torch.cat([p.detach().reshape(-1) for p in loop.model.parameters()]) for loop in loops]
    for other in vectors[1:]:
        distance = float((vectors[0] - other).norm() / other.norm())
        assert distance < 1e-2, f"the models differ by {distance:.1e} of their norm"


if __name__ == "__main__":
    main()
