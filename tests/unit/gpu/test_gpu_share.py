"""Calculates the share of its time that a GPU trains, from the work that the fake GPU counts in one average.

`pytest -s tests/unit/gpu/test_gpu_share.py` prints the rows of `EXPECTED`. Each model has the layers of a real one
at 1/32 of its width, and all limits on the size of pieces are scaled to match, so the numbers of kernels carry over.

Two hosts run `streaming` with `--outer whitened`. No kernel of the average is taken to overlap with training.
"""

from collections import Counter, defaultdict
from dataclasses import replace
from pkgutil import resolve_name

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from sharded_on_one_rank import Weights, like, mesh_of_one_rank, sharded
from test_staged_arithmetic import VirtualLock

from experiments.slow_links.host_network import SimulatedHosts
from pushreduce.algorithms.auto.candidates import streaming
from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD
from pushreduce.algorithms.worker.sharding.shards import Shards
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.keywords import settings_of

SCALE, PERIOD = 32, 4
ODD = "124 M in odd sizes"
MODELS = {
    "124 M": (768, 12, 50_257),
    ODD: (768, 12, 50_257),
    "1 B": (2048, 18, 50_257),
    "8 B": (4096, 36, 128_256),
}
"""The width, the layers and the vocabulary."""
CASES = [
    ("124 M", "state on the GPU"),
    ("124 M", "offloading"),
    ("124 M", "join"),
    (ODD, "join"),
    ("1 B", "state on the GPU"),
    ("1 B", "offloading"),
    ("1 B", "join"),
    ("8 B", "FSDP2"),
]
PIECES = (
    "algorithms.streaming.whitening._BATCH_ELEMENTS",
    "communication.interface.compressed_average.BYTES_IN_FLIGHT",
    "communication.interface.compressed_average._MAX_BATCH_ELEMENTS",
    "communication.interface.compressed_average._MAX_CHUNK_ELEMENTS",
    "communication.interface.flat._PIECE_ELEMENTS",
    "communication.interface.staging._MIN_ELEMENTS",
    "communication.interface.staging._MAX_ELEMENTS",
)
STEP_SECONDS_PER_WEIGHT = 0.25 / 124e6
PCIE_BYTES_PER_SECOND, MEMORY_BYTES_PER_SECOND, KERNEL_SECONDS = 25e9, 1.5e12, 5e-6
WHITENING_SECONDS_PER_WEIGHT = 4 * 128 / 15e12
GPUS_PER_SHARDED_HOST = 8
EXPECTED = [
    "| 124 M, state on the GPU | 0 | 0 | 5,300 | 0 | 92 % (92 %) | 97 % (97 %) |",
    "| 124 M, offloading | 75 | 4 | 6,300 | 0 | 91 % (76 %) | 97 % (91 %) |",
    "| 124 M, join | 77 | 4 | 6,000 | 0 | 91 % (91 %) | 97 % (97 %) |",
    "| 124 M in odd sizes, join | 80 | 4 | 6,800 | 0 | 90 % (90 %) | 96 % (96 %) |",
    "| 1 B, state on the GPU | 0 | 0 | 12,000 | 0 | 95 % (95 %) | 98 % (98 %) |",
    "| 1 B, offloading | 60 | 4 | 12,600 | 0 | 93 % (82 %) | 98 % (93 %) |",
    "| 1 B, join | 61 | 4 | 12,200 | 0 | 93 % (93 %) | 98 % (98 %) |",
    "| 8 B, FSDP2 | 81 | 10 | 57,000 | 4 | 91 % (81 %) | 97 % (93 %) |",
]
"""The case, the bytes copied per weight, those that a step waits for, the kernels, the waits per step, and the shares
with 4 and 12 local steps. The shares in brackets apply if the outer step's copies cannot run beside the computation.
"""


def count_work(model_name, mode, monkeypatch, mesh):
    """Returns the number of weights, one host's work in an average by phase, and its waits per step."""
    width, num_layers, vocabulary = MODELS[model_name]
    width //= SCALE
    shapes = [(vocabulary // SCALE, width)]
    shapes += [(3 * width, width), (width, width), (4 * width, width), (width, 4 * width)] * num_layers
    for path in PIECES:
        monkeypatch.setattr(f"pushreduce.{path}", resolve_name(f"pushreduce.{path}") // SCALE**2)
    monkeypatch.setattr("pushreduce.algorithms.streaming.whitening._MAX_BLOCK_ROWS", 128 // SCALE)
    monkeypatch.setattr("pushreduce.algorithms.streaming.whitening._FEW_ROWS", 16 // SCALE)
    if model_name != ODD:  # The rows of the real models consist of whole blocks of the compression.
        monkeypatch.setattr("pushreduce.algorithms.streaming.fragment._mixed_blocks", lambda *_: [])
    work, gpus, nested = defaultdict(Counter), [], [Counter()]

    def count_as(phase, owner, name):
        """No other rank runs during these calls, because the copies of the fake GPU take no time."""

        call = getattr(owner, name)

        def counted(*arguments, **keywords):
            before = gpus[0].work.copy() if gpus else Counter()
            nested.append(Counter())
            result = call(*arguments, **keywords)
            own = gpus[0].work - before if gpus else Counter()
            work[phase] += own - nested.pop() + Counter(calls=1)
            nested[-1] += own
            return result

        monkeypatch.setattr(owner, name, counted)

    for name in ("offer", "apply", "follow"):
        count_as(name, StreamingLocalSGD, name)
    count_as("optimizer", torch.optim.SGD, "step")
    for name in ("read", "write"):
        count_as("shards", Shards, name)
    marks = []

    def body(communicator, *rest):
        *network, gpu = rest
        generator = torch.Generator().manual_seed(0)
        values = [torch.randn(each, generator=generator) for each in shapes]
        model = sharded(values, mesh, gpu) if mode == "FSDP2" else Weights(values).to(CUDA)
        settings = settings_of(
            "localsgd", streaming(PERIOD, 1, 4, mode == "offloading", outer="whitened").settings
        )
        algorithm = build_algorithm(
            "localsgd",
            model,
            torch.optim.SGD(model.parameters(), 0.1, weight_decay=0.01),
            communicator,
            replace(settings, pace="own" if network else "equal"),
            join=(lambda: network[0]) if network else None,
        )
        if network:
            algorithm.assigner.leader.announce = lambda _: None
            algorithm.assigner.leader._channel.lock = VirtualLock(network[0])
        for each in model:
            each.grad = like(each, torch.randn(each.shape, generator=generator))
        gpus.append(gpu)
        meet = (lambda: None) if network else communicator.barrier
        for _ in range(PERIOD + 4):
            with gpu.step():
                gpu.compute(1.0)
                algorithm.step(8)
            meet()  # The counts are those of both ranks, so neither may be a step ahead.
            if gpu is gpus[0]:
                marks.append({"all": gpu.work.copy()} | {name: each.copy() for name, each in work.items()})
            meet()
        algorithm.finish()
        algorithm.close()

    hosts = SimulatedHosts("ab", "ab", round_trip_seconds=0.02, jitter=0.0)
    run_on_fake_gpus(
        hosts if mode == "join" else SimulatedCluster(2, ranks_per_host=1), body, copy_seconds=0.0
    )
    first, last = marks[-1 - PERIOD], marks[-1]
    by_phase = defaultdict(Counter, {phase: totals - first[phase] for phase, totals in last.items()})
    by_phase["all"] -= by_phase["optimizer"]
    num_averages = by_phase["offer"]["calls"] / PERIOD  # The counts are those of both hosts.
    for totals in by_phase.values():
        for name in totals:
            totals[name] /= num_averages
    num_waits = sum(each.total() for each in gpus[0].waits[-PERIOD:]) / PERIOD
    return sum(torch.Size(each).numel() for each in shapes), by_phase, num_waits


@pytest.mark.slow
@pytest.mark.parametrize(("model_name", "mode"), CASES)
def test_the_calculated_share_of_a_gpus_time(model_name, mode, monkeypatch):
    with mesh_of_one_rank() as mesh:
        num_weights, work, num_waits = count_work(model_name, mode, monkeypatch, mesh)

    def copied(phase):
        return (work[phase]["bytes_to_gpu"] + work[phase]["bytes_from_gpu"]) / num_weights

    # A step waits for `follow` and the offer, whose copies in the two directions run side by side. With FSDP2, the
    # offer is copied beside the next step, and all GPUs copy their shards at once.
    waited_for = work["follow"] + (Counter() if mode == "FSDP2" else work["offer"])
    between_steps = (
        max(waited_for["bytes_to_gpu"], waited_for["bytes_from_gpu"])
        + work["shards"]["bytes_between_steps"] / GPUS_PER_SHARDED_HOST
    ) / num_weights
    lost = (
        between_steps / PCIE_BYTES_PER_SECOND
        + work["all"]["gpu_bytes"] / num_weights / MEMORY_BYTES_PER_SECOND
        + work["all"]["kernels"] / (num_weights * SCALE**2) * KERNEL_SECONDS
        + WHITENING_SECONDS_PER_WEIGHT
    )
    # With join, a step never waits for the outer step.
    lost_if_late = lost + copied("apply") / PCIE_BYTES_PER_SECOND * (mode != "join")
    shares = [
        1 / (1 + each / (period * STEP_SECONDS_PER_WEIGHT))
        for period in (PERIOD, 3 * PERIOD)
        for each in (lost, lost_if_late)
    ]
    cells = (
        f"{model_name}, {mode}",
        f"{copied('all'):.0f}",
        f"{between_steps:.0f}",
        f"{round(work['all']['kernels'], -2):,.0f}",
        f"{num_waits:g}",
        *(f"{100 * early:.0f} % ({100 * late:.0f} %)" for early, late in (shares[:2], shares[2:])),
    )
    print(row := f"| {' | '.join(cells)} |")
    # Picking a few errors out of a fragment counts as work on all of it.
    assert work["all"]["cpu_elements"] < 2 * num_weights
    assert shares[0] >= 0.9 or model_name == ODD
    assert row in EXPECTED
