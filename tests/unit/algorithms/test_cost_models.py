"""Tests that each cost model predicts the times at which the implementation's steps end.

The implementations train a tiny model on the simulated cluster, with `clock.sleep` in place of the computation.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Literal

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from slow_cases import slow
from torch import nn

from pushreduce.algorithms.adpsgd.algorithm import ADPSGD
from pushreduce.algorithms.adpsgd.cost_model import adpsgd
from pushreduce.algorithms.adpsgd.settings import ADPSGDSettings
from pushreduce.algorithms.allreduce import cost_model as allreduce_cost_model
from pushreduce.algorithms.allreduce.algorithm import AllReduceSGD
from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.dpsgd.algorithm import DPSGD
from pushreduce.algorithms.dpsgd.settings import DPSGDSettings
from pushreduce.algorithms.easgd.algorithm import AsynchronousEASGD, SynchronousEASGD
from pushreduce.algorithms.easgd.cost_model import easgd, synchronous_easgd
from pushreduce.algorithms.easgd.settings import EASGDSettings
from pushreduce.algorithms.lasgd import cost_model
from pushreduce.algorithms.lasgd.algorithm import LASGD
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.algorithms.localsgd.algorithm import LocalSGD
from pushreduce.algorithms.localsgd.cost_model import variant_of
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.parameter_server.algorithm import ParameterServer
from pushreduce.algorithms.parameter_server.cost_model import parameter_server
from pushreduce.algorithms.parameter_server.settings import ParameterServerSettings
from pushreduce.algorithms.pipesgd.algorithm import PipeSGD
from pushreduce.algorithms.pipesgd.cost_model import pipesgd
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings
from pushreduce.algorithms.powersgd.algorithm import PowerSGD
from pushreduce.algorithms.powersgd.cost_model import powersgd
from pushreduce.algorithms.powersgd.settings import PowerSGDSettings
from pushreduce.algorithms.preduce.algorithm import PReduce
from pushreduce.algorithms.preduce.cost_model import preduce
from pushreduce.algorithms.preduce.settings import PReduceSettings
from pushreduce.algorithms.sgp.algorithm import SGP
from pushreduce.algorithms.sgp.settings import SGPSettings
from pushreduce.algorithms.worker.host_worker import HostWorker
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.topology import build_topology
from pushreduce.communication.simulated import exchange
from pushreduce.communication.simulated.cluster.encoding import Encoding
from pushreduce.communication.simulated.cluster.gossip import gossip
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import (
    Timeline,
    draw_compute_seconds,
    host_compute_seconds,
)
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.communication.simulated.cluster.weight_averages import weight_averages
from pushreduce.compression.bucket_layout import split_into_buckets
from pushreduce.compression.cost_model import encoding_of

NUM_PARAMETERS = 1000
NUM_STEPS = 16
HALF_PRECISION = Encoding(0.5, "half_precision")
MODEL = ClusterModel(
    num_hosts=8,
    link_bits_per_second=8 * 4 * NUM_PARAMETERS / 0.3,  # Sending the weights takes 0.3 s.
    latency_seconds=0.004,
    step_seconds=1.0,
    ring_from_bytes=1024,
    segment_bytes=1536,
    average_overhead_seconds=0.02,
    average_overhead_seconds_per_doubling=0.01,
    average_seconds_per_byte=1e-6,
    put_overhead_seconds=0.003,
    put_seconds_per_byte=1e-6,
)


@pytest.fixture(autouse=True)
def polling_takes_no_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Removes the microsecond that a rank loses when it polls `done()` twice at the same simulated time.

    That cost keeps a polling loop from stopping the clock. SGP would pay it once per step for its control counters.
    """
    monkeypatch.setattr(exchange, "_SPIN_SECONDS", (1e-15, 1e-2))


def compute_seconds(num_ranks: int, seed: int) -> np.ndarray:
    """Returns compute times [NUM_STEPS, num_ranks] of about 1 s. Rank 1 is slow, and some steps are tripled."""
    random = np.random.default_rng([num_ranks, seed])
    seconds = random.lognormal(-0.02, 0.2, (NUM_STEPS, num_ranks))
    seconds[random.random(seconds.shape) < 0.1] *= 3
    seconds[:, 1] *= 1.3
    return seconds


def run_implementation(
    model: ClusterModel, compute: np.ndarray, build, shape: tuple[int, int] = (1, NUM_PARAMETERS)
) -> tuple[np.ndarray, Counter, Counter, np.ndarray]:
    """Runs an implementation on all ranks.

    Args:
        shape: the shape of the model's only parameter.

    Returns:
        The steps' end times [NUM_STEPS, num_ranks], the summed histograms of steps per all-reduce and of staleness, and
        each rank's blocked seconds.
    """
    num_ranks = compute.shape[1]

    def body(communicator: Communicator):
        linear = nn.Linear(*reversed(shape), bias=False)
        algorithm: Algorithm = build(linear, torch.optim.SGD(linear.parameters(), lr=0.01), communicator)
        communicator.barrier()
        start = communicator.clock.now()
        ends = []
        blocked = algorithm.stats.blocked_seconds
        for step in range(NUM_STEPS):
            communicator.clock.sleep(compute[step, communicator.rank])
            linear.weight.grad = torch.full_like(linear.weight, 0.1)
            if isinstance(algorithm, AllReduceSGD):
                algorithm._gradient_ready(0)  # The hook in backward() would do this.
            algorithm.step(1)
            ends.append(communicator.clock.now() - start)
        blocked = algorithm.stats.blocked_seconds - blocked
        algorithm.finish()
        return ends, algorithm.stats, blocked

    results = simulated_cluster(model, num_ranks=num_ranks).run(body)
    steps_per_allreduce = sum(
        (stats.distributions["steps_per_allreduce"] for _, stats, _ in results), Counter()
    )
    staleness = sum((stats.distributions["staleness"] for _, stats, _ in results), Counter())
    return (
        np.array([ends for ends, _, _ in results]).T,
        steps_per_allreduce,
        staleness,
        np.array([blocked for _, _, blocked in results]),
    )


def assert_same(timeline: Timeline, measured, num_ties: int = 0) -> None:
    ends, steps_per_allreduce, staleness, blocked = measured
    np.testing.assert_allclose(timeline.end_seconds, ends, rtol=1e-9)
    np.testing.assert_allclose(timeline.blocked_seconds.sum(axis=0), blocked, rtol=1e-6, atol=1e-8)
    assert (timeline.steps_per_average or Counter()) == steps_per_allreduce
    assert timeline.staleness.total() == staleness.total()
    assert (timeline.staleness - staleness).total() <= num_ties


@pytest.mark.parametrize("num_ranks", [slow(2), 3, slow(4), slow(8)])
@pytest.mark.parametrize("tau_max", [0, 1, 2, 5])
@pytest.mark.parametrize("weights_seconds", [0.1, 2.0])
def test_lasgd(num_ranks: int, tau_max: int, weights_seconds: float) -> None:
    model = replace(MODEL, link_bits_per_second=8 * 4 * NUM_PARAMETERS / weights_seconds)
    compute = compute_seconds(num_ranks, tau_max)
    timeline = cost_model.lasgd(model, 4 * NUM_PARAMETERS, compute, tau_max)
    settings = LASGDSettings(tau_max=tau_max)
    assert_same(timeline, run_implementation(model, compute, lambda *arguments: LASGD(*arguments, settings)))
    assert np.all(timeline.blocked_seconds > -1e-9)


@pytest.mark.slow_except("*-3")
@pytest.mark.parametrize("num_ranks", [2, 3, 8])
@pytest.mark.parametrize(
    "settings",
    [
        LocalSGDSettings(local_steps=1),
        LocalSGDSettings(local_steps=4),
        LocalSGDSettings(local_steps=4, delay_steps=2),
        LocalSGDSettings(local_steps=4, delay_steps=4),
        LocalSGDSettings(local_steps=4, num_fragments=2),
        LocalSGDSettings(local_steps=5, delay_steps=5, num_fragments=3),
    ],
    ids=lambda each: f"{each.local_steps}-{each.delay_steps}-{each.num_fragments}",
)
@pytest.mark.parametrize("weights_seconds", [0.1, 4.0, 12.0])
def test_localsgd(num_ranks: int, settings: LocalSGDSettings, weights_seconds: float) -> None:
    model = replace(MODEL, link_bits_per_second=8 * 4 * NUM_PARAMETERS / weights_seconds)
    compute = compute_seconds(num_ranks, settings.delay_steps)
    ends = [NUM_PARAMETERS * number // settings.num_fragments for number in range(settings.num_fragments + 1)]
    fragments = [4 * (end - first) for first, end in pairwise(ends)]
    timeline = weight_averages(model, fragments, compute, settings.local_steps, settings.delay_steps)
    measured = run_implementation(model, compute, lambda *arguments: LocalSGD(*arguments, settings))
    assert timeline.local_steps() == settings.local_steps
    assert_same(replace(timeline, steps_per_average=None), measured)


@pytest.mark.parametrize("num_ranks", [2, 8])
@pytest.mark.parametrize("period", [1, 4])
@pytest.mark.parametrize("weights_seconds", [0.1, 4.0])
def test_synchronous_easgd(num_ranks: int, period: int, weights_seconds: float) -> None:
    model = replace(MODEL, link_bits_per_second=8 * 4 * NUM_PARAMETERS / weights_seconds)
    compute = compute_seconds(num_ranks, period)
    timeline = synchronous_easgd(model, 4 * NUM_PARAMETERS, compute, period)
    settings = EASGDSettings(centre_update="synchronous", communication_period=period)
    measured = run_implementation(model, compute, partial(build_with, SynchronousEASGD, settings))
    assert_same(replace(timeline, steps_per_average=None), measured)


@pytest.mark.slow_except("0.1-1-3", "2.0-3-3")
@pytest.mark.parametrize("num_ranks", [2, 3, 8])
@pytest.mark.parametrize("pipeline_steps", [1, 3])
@pytest.mark.parametrize("weights_seconds", [0.1, 2.0])
def test_pipesgd(num_ranks: int, pipeline_steps: int, weights_seconds: float) -> None:
    model = replace(MODEL, link_bits_per_second=8 * 4 * NUM_PARAMETERS / weights_seconds)
    compute = compute_seconds(num_ranks, pipeline_steps)
    timeline = pipesgd(model, [4 * NUM_PARAMETERS], compute, pipeline_steps)
    settings = PipeSGDSettings(pipeline_steps=pipeline_steps)
    assert_same(
        timeline, run_implementation(model, compute, lambda *arguments: PipeSGD(*arguments, settings))
    )


@pytest.mark.parametrize(("average_steps", "computations"), [(0.11, 1.025), (0.28, 1.03)])
def test_pipesgd_hardly_waits_for_32_workers_whose_steps_vary_by_a_tenth(
    average_steps: float, computations: float
) -> None:
    num_bytes = 10**8
    rate = 2 * 31 / 32 * 8 * num_bytes / average_steps
    model = ClusterModel(
        num_hosts=32, link_bits_per_second=rate, latency_seconds=5e-5, step_seconds=1.0, step_jitter=0.1
    )
    compute = draw_compute_seconds(model, 3000, 32, np.random.default_rng(0))
    timeline = pipesgd(model, [num_bytes], compute, 1)
    assert timeline.iteration_seconds(20) / compute.mean() == pytest.approx(computations, abs=0.001)


@pytest.mark.parametrize("sent_rank", [3, 20])
def test_pipesgd_with_low_rank_compression(sent_rank: int) -> None:
    """The matrix is square, as the cost model assumes. Its factors of rank 20 would be larger than it."""
    model, compute = replace(MODEL, link_bits_per_second=8 * 4 * 32 * 32 / 4.0), compute_seconds(4, 0)
    sizes = [4 * 32 * 32]
    timeline = pipesgd(model, sizes, compute, 1, encoding=encoding_of(f"lowrank:{sent_rank}", sizes))
    build = partial(build_with, PipeSGD, PipeSGDSettings(sent_rank=sent_rank))
    assert_same(timeline, run_implementation(model, compute, build, shape=(32, 32)))


@pytest.mark.slow_except("0.1-late-2", "2.0-feedback-2")
@pytest.mark.parametrize("num_ranks", [2, 8])
@pytest.mark.parametrize("gradient_rest", ["late", "feedback"])
@pytest.mark.parametrize("residual_seconds", [0.1, 2.0])
def test_powersgd(
    num_ranks: int, gradient_rest: Literal["late", "feedback"], residual_seconds: float
) -> None:
    """The matrix is square, as the cost model assumes."""
    model = replace(MODEL, link_bits_per_second=8 * 4 * 32 * 32 / residual_seconds)
    compute = compute_seconds(num_ranks, 0)
    timeline = powersgd(model, [4 * 32 * 32], compute, 3, is_late=gradient_rest == "late")
    settings = PowerSGDSettings(matrix_rank=3, gradient_rest=gradient_rest)
    build = partial(build_with, PowerSGD, settings)
    assert_same(timeline, run_implementation(model, compute, build, shape=(32, 32)))


@pytest.mark.parametrize("num_ranks", [slow(2), 3, slow(4), slow(8)])
def test_allreduce(num_ranks: int) -> None:
    compute = compute_seconds(num_ranks, 0)
    timeline = allreduce_cost_model.allreduce(MODEL, [4 * NUM_PARAMETERS], compute)
    assert_same(timeline, run_implementation(MODEL, compute, AllReduceSGD))


@pytest.mark.slow_except("2")
@pytest.mark.parametrize("num_ranks", [2, 8])
def test_rounded_messages(num_ranks: int) -> None:
    compute, num_bytes, half = compute_seconds(num_ranks, 0), 4 * NUM_PARAMETERS, {"compression": "bfloat16"}
    for timeline, implementation, settings in (
        (
            cost_model.lasgd(MODEL, num_bytes, compute, 2, encoding=HALF_PRECISION),
            LASGD,
            LASGDSettings(tau_max=2, **half),
        ),
        (
            weight_averages(MODEL, [num_bytes], compute, 3, 2, encoding=HALF_PRECISION),
            LocalSGD,
            LocalSGDSettings(local_steps=3, delay_steps=2, **half),
        ),
        (
            allreduce_cost_model.allreduce(MODEL, [num_bytes], compute, is_rounded=True),
            AllReduceSGD,
            AllReduceSettings(**half),
        ),
    ):
        ends, _, _, _ = run_implementation(MODEL, compute, partial(build_with, implementation, settings))
        np.testing.assert_allclose(timeline.end_seconds, ends, rtol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["2bit", slow("topk:0.25"), slow("lowrank:2")])
def test_compressed_messages(compression: str) -> None:
    """The cost models leave out a few bytes of each block, and the matrix is square, as they assume."""
    model = replace(MODEL, link_bits_per_second=8 * 4 * 256 * 256 / (3.0 if "topk" in compression else 30.0))
    model = replace(model, segment_bytes=1 << 24, average_seconds_per_byte=1e-8)
    compute, sizes = compute_seconds(4, 0) / 4, [4 * 256 * 256]
    encoding = encoding_of(compression, sizes)
    for timeline, implementation, settings in (
        (cost_model.lasgd(model, sizes[0], compute, 1, encoding=encoding), LASGD, LASGDSettings),
        (
            allreduce_cost_model.overlapped_allreduce(model, sizes, compute, encoding=encoding),
            AllReduceSGD,
            AllReduceSettings,
        ),
        (pipesgd(model, sizes, compute, 1, encoding=encoding), PipeSGD, PipeSGDSettings),
    ):
        build = partial(build_with, implementation, settings(compression=compression))
        ends, _, _, _ = run_implementation(model, compute, build, shape=(256, 256))
        # Pipe-SGD's two rounds in flight share the link, whereas its cost model sends them one after the other.
        rtol = 0.02 + (1.2 / NUM_STEPS if implementation is PipeSGD else 0.0)
        np.testing.assert_allclose(timeline.end_seconds[-1], ends[-1], rtol=rtol)


@pytest.mark.slow_except("sparseloco")
@pytest.mark.parametrize(
    "settings",
    [
        LocalSGDSettings(local_steps=4, outer="sparseloco", compression="topk:0.1"),
        LocalSGDSettings(local_steps=4, delay_steps=1, num_fragments=2, outer="isoloco", compression="2bit"),
        LocalSGDSettings(local_steps=4, delay_steps=2, num_fragments=2, compression="4bit"),
    ],
    ids=lambda settings: settings.outer,
)
def test_compressed_fragments_and_outer_optimizers(settings: LocalSGDSettings) -> None:
    model = ClusterModel(4, 8 * 4 * 256 * 256 / 30.0, latency_seconds=0.004, step_seconds=1.0)
    compute = compute_seconds(4, 0) / 4

    def body(communicator: Communicator) -> float:
        layers = torch.nn.ParameterList(torch.ones(256, 256) for _ in range(2))
        algorithm = LocalSGD(layers, torch.optim.SGD(layers.parameters(), 0.1), communicator, settings)
        communicator.barrier()
        start = communicator.clock.now()
        for seconds in compute[:, communicator.rank]:
            communicator.clock.sleep(seconds)
            for each in layers:
                each.grad = torch.randn(256, 256)
            algorithm.step(1)
        seconds = communicator.clock.now() - start
        algorithm.finish()
        return seconds

    timeline = variant_of("", "", settings).program(model, [4 * 256 * 256] * 2, compute)
    np.testing.assert_allclose(timeline.end_seconds[-1], simulated_cluster(model).run(body), rtol=0.1)


def test_a_change_of_a_remote_vector_takes_six_round_trips() -> None:
    """Two take the lock, one gets the vector, one puts it back, and two release the lock."""
    model = ClusterModel(num_hosts=2, link_bits_per_second=1e30, latency_seconds=1.0, step_seconds=0.0)
    timeline = parameter_server(model, 4, np.array([[100.0, 0.0]]), 0, 1, has_real_locks=True)
    assert timeline.end_seconds[0].tolist() == pytest.approx([100.0, 12.0])


@pytest.mark.slow_except("2.0-0-3", "0.1-3-3")
@pytest.mark.parametrize("num_ranks", [slow(2), 3, slow(4), slow(8)])
@pytest.mark.parametrize("tau", [0, 1, 2, 3])
@pytest.mark.parametrize("weights_seconds", [0.1, 2.0])
def test_pushes(num_ranks: int, tau: int, weights_seconds: float) -> None:
    model = replace(MODEL, link_bits_per_second=8 * 4 * NUM_PARAMETERS / weights_seconds)
    check_pushes(model, num_ranks, SGPSettings(tau=tau))


@pytest.mark.slow
@pytest.mark.parametrize("tau", [0, 1])
@pytest.mark.parametrize(
    "settings",
    [
        SGPSettings(num_peers=2),
        SGPSettings(two_peer_rounds=5),
        SGPSettings(graph="bipartite-exponential"),
        SGPSettings(graph="ring"),
        SGPSettings(graph="complete"),
        SGPSettings(graph="random"),
    ],
    ids=lambda settings: f"{settings.graph_name}-{settings.num_peers}-{settings.two_peer_rounds}",
)
@pytest.mark.parametrize("num_ranks", [2, 5])
def test_pushes_on_other_graphs(num_ranks: int, settings: SGPSettings, tau: int) -> None:
    check_pushes(MODEL, num_ranks, replace(settings, tau=tau))


@pytest.mark.slow_except("1-0", "2-1")
@pytest.mark.parametrize("tau", [0, 1])
@pytest.mark.parametrize("num_peers", [1, 2])
def test_pushes_with_several_ranks_per_host(num_peers: int, tau: int) -> None:
    model = replace(MODEL, num_hosts=4, ranks_per_host=2)
    check_pushes(model, 8, SGPSettings(num_peers=num_peers, tau=tau))


def test_pushes_that_are_sent_ahead() -> None:
    compute = compute_seconds(5, 3)
    settings = SGPSettings(tau=1, send_ahead=True, graph="alternating-exponential")
    timeline = gossip(
        MODEL, 4 * NUM_PARAMETERS, compute, build_topology(settings.graph_name, 5), 0, is_ahead=True
    )
    ends, _, _, _ = run_implementation(MODEL, compute, lambda *arguments: SGP(*arguments, settings))
    np.testing.assert_allclose(timeline.end_seconds, ends, rtol=1e-9)


def test_hosts_as_workers() -> None:
    """Each host has two ranks. Their barriers take time, but the few bytes that they share do not."""
    model = replace(MODEL, num_hosts=4, ranks_per_host=2, in_host_latency_seconds=0.03)
    compute = compute_seconds(8, 0)
    hosts = host_compute_seconds(model, compute, 4 * NUM_PARAMETERS)
    timeline = cost_model.lasgd(replace(model, ranks_per_host=1), 4 * NUM_PARAMETERS, hosts, tau_max=2)

    def build(linear, optimizer, communicator):
        return HostWorker(
            linear,
            optimizer,
            communicator,
            lambda hosts: LASGD(linear, optimizer, hosts, LASGDSettings(tau_max=2)),
        )

    ends, _, _, _ = run_implementation(model, compute, build)
    np.testing.assert_array_equal(ends[:, ::2], ends[:, 1::2])
    # The implementation copies after the algorithm's step, so two of the four barriers come later than in the model.
    np.testing.assert_allclose(timeline.end_seconds, ends[:, ::2], atol=2 * 0.03 + 1e-9)
    np.testing.assert_allclose(
        np.diff(timeline.end_seconds, axis=0), np.diff(ends[:, ::2], axis=0), atol=2 * 0.03
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 3, 4])
def test_pushes_where_a_fast_sender_waits_before_the_next_one(seed: int) -> None:
    """Step times differ so much that a sender from a round beyond the next one waits for a slot."""
    compute = np.random.default_rng(seed).lognormal(-0.5, 1.0, (NUM_STEPS, 16))
    model = replace(MODEL, num_hosts=16)
    timeline = gossip(model, 4 * NUM_PARAMETERS, compute, build_topology("exponential", 16), 1)
    # A message can arrive at the moment at which a wait ends, and simultaneous events run in a random order.
    assert_same(
        timeline,
        run_implementation(model, compute, lambda *arguments: SGP(*arguments, SGPSettings(tau=1), seed=7)),
        num_ties=1,
    )


@pytest.mark.slow_except("after-ring-3", "beside-bipartite-exponential-3")
@pytest.mark.parametrize("num_ranks", [3, 8])
@pytest.mark.parametrize(
    "settings",
    [DPSGDSettings(), DPSGDSettings(mixing="after"), DPSGDSettings(neighbours="bipartite-exponential")],
    ids=lambda each: f"{each.mixing}-{each.neighbours}",
)
def test_dpsgd(num_ranks: int, settings: DPSGDSettings) -> None:
    model = replace(MODEL, link_bits_per_second=8 * 4 * NUM_PARAMETERS / 2.0)
    compute = compute_seconds(num_ranks, 3)
    topology = build_topology(settings.graph_name, num_ranks)
    is_ahead = settings.mixing == "beside"
    timeline = gossip(model, 4 * NUM_PARAMETERS, compute, topology, 0, is_ahead=is_ahead)
    ends, _, _, blocked = run_implementation(model, compute, lambda *arguments: DPSGD(*arguments, settings))
    np.testing.assert_allclose(timeline.end_seconds, ends, rtol=1e-9)
    np.testing.assert_allclose(timeline.blocked_seconds.sum(axis=0), blocked, rtol=1e-6, atol=1e-8)


@pytest.mark.slow_except("1.9-3-3", "0.1-0-3")
@pytest.mark.parametrize("num_ranks", [3, 8])
@pytest.mark.parametrize("wait_after", [0, 3])
@pytest.mark.parametrize("weights_seconds", [0.1, 1.9])
def test_asynchronous_algorithms(num_ranks: int, wait_after: int, weights_seconds: float) -> None:
    model = replace(MODEL, link_bits_per_second=8 * 4 * NUM_PARAMETERS / weights_seconds)
    compute = compute_seconds(num_ranks, wait_after)
    num_bytes, period = 4 * NUM_PARAMETERS, max(1, wait_after)
    for timeline, implementation, settings in (
        (adpsgd(model, num_bytes, compute, wait_after, seed=0), ADPSGD, ADPSGDSettings(wait_after)),
        (
            easgd(model, num_bytes, compute, period, 2),
            AsynchronousEASGD,
            EASGDSettings(communication_period=period, centre_shards=2),
        ),
        (
            parameter_server(model, num_bytes, compute, wait_after, 3),
            ParameterServer,
            ParameterServerSettings(servers=3, push_steps=wait_after),
        ),
    ):
        build = partial(build_with, implementation, settings)
        ends, _, _, blocked = run_implementation(model, compute, build)
        # On saturated links, transfers end simultaneously, and the simulated cluster orders them at random.
        rtol = 1e-9 if weights_seconds < 1.0 else 1e-2
        np.testing.assert_allclose(timeline.end_seconds, ends, rtol=rtol)
        np.testing.assert_allclose(
            timeline.blocked_seconds.sum(axis=0), blocked, rtol=max(rtol, 1e-6), atol=1e-8
        )


@pytest.mark.slow_except("3-2-1-0.1")
@pytest.mark.parametrize(
    ("num_ranks", "group_size", "group_steps", "weights_seconds"),
    [(3, 2, 0, 0.1), (3, 2, 1, 0.1), (8, 2, 1, 0.1), (8, 2, 1, 2.0), (8, 2, 3, 2.0), (8, 3, 3, 0.1)],
)
def test_preduce(num_ranks: int, group_size: int, group_steps: int, weights_seconds: float) -> None:
    """Compares the steps until a worker has run out of them. After that, the two fill groups differently."""
    model = replace(MODEL, link_bits_per_second=8 * 4 * NUM_PARAMETERS / weights_seconds)
    compute = compute_seconds(num_ranks, group_steps)
    timeline = preduce(model, 4 * NUM_PARAMETERS, compute, group_size, group_steps)
    settings = PReduceSettings(group_size=group_size, group_steps=group_steps)
    ends, _, _, _ = run_implementation(model, compute, partial(build_with, PReduce, settings))
    is_before = ends <= ends[-1].min()
    assert is_before.mean() > 0.7
    np.testing.assert_allclose(timeline.end_seconds[is_before], ends[is_before], rtol=1e-9)


def build_with(implementation, settings, *arguments):
    return implementation(*arguments, settings)


# -- cases that the implementations cannot simulate ------------------------------------------------------------------


def test_nothing_overlaps_where_there_is_one_parameter() -> None:
    compute = compute_seconds(4, 0)
    timelines = [
        each(MODEL, [4 * NUM_PARAMETERS], compute)
        for each in (allreduce_cost_model.allreduce, allreduce_cost_model.overlapped_allreduce)
    ]
    np.testing.assert_allclose(timelines[0].end_seconds, timelines[1].end_seconds, rtol=1e-12)


@given(
    st.lists(st.integers(1, 100_000), min_size=1, max_size=30),
    st.floats(1e-9, 1e-3),
    st.integers(2, 9),
    st.integers(0, 2**32 - 1),
)
def test_overlap_against_horovods_thread_step_by_step(
    parameter_bytes: list[int], seconds_per_byte: float, num_ranks: int, seed: int
) -> None:
    """Horovod's thread takes the buckets that are ready on all ranks, and averages them before it checks again."""
    model = replace(MODEL, link_bits_per_second=8 / seconds_per_byte)
    compute = np.random.default_rng(seed).uniform(0.1, 1.0, (3, num_ranks))
    now = 0.0
    ends = []
    for step in compute:
        ready = sorted(
            (
                now
                + max(step) * (1 / 3 + 2 / 3 * (len(parameter_bytes) - min(bucket)) / len(parameter_bytes)),
                sum(parameter_bytes[index] for index in bucket),
            )
            for bucket in split_into_buckets(parameter_bytes)
        )
        while ready:
            now = max(now, ready[0][0])
            batch = [num_bytes for seconds, num_bytes in ready if seconds <= now * (1 + 1e-12)]
            ready = ready[len(batch) :]
            now += model.average_seconds(sum(batch), num_ranks)
        now += model.average_message_seconds(8 * (7 + len(parameter_bytes)), num_ranks)
        ends.append(now)
    timeline = allreduce_cost_model.overlapped_allreduce(model, parameter_bytes, compute)
    np.testing.assert_allclose(
        timeline.end_seconds, np.array(ends)[:, None].repeat(num_ranks, axis=1), rtol=1e-9
    )


def test_recursive_and_event_based_models_handle_1024_workers() -> None:
    compute = np.full((3, 1024), 1.0)
    for timeline in (
        cost_model.lasgd(MODEL, 4000, compute, 5),
        gossip(MODEL, 4000, compute, build_topology("exponential", 1024), 1),
    ):
        assert timeline.end_seconds.shape == (3, 1024)
        assert np.all(np.ptp(timeline.end_seconds, axis=1) < 1e-9)  # Identical workers stay in step.


def check_pushes(model: ClusterModel, num_ranks: int, settings: SGPSettings) -> None:
    compute = compute_seconds(num_ranks, settings.tau)
    topology = build_topology(
        settings.graph_name,
        num_ranks,
        num_peers=settings.num_peers,
        two_peer_rounds=settings.two_peer_rounds,
        seed=7,
    )
    timeline = gossip(model, 4 * NUM_PARAMETERS, compute, topology, settings.tau)
    assert_same(
        timeline, run_implementation(model, compute, lambda *arguments: SGP(*arguments, settings, seed=7))
    )


@pytest.mark.parametrize(
    "program", [allreduce_cost_model.allreduce, allreduce_cost_model.overlapped_allreduce]
)
def test_without_control_counters_only_their_allreduce_is_saved(program) -> None:
    compute = compute_seconds(4, 0)
    parameter_bytes = [1000, 2000, 3000]
    with_counters = program(MODEL, parameter_bytes, compute).iteration_seconds(0)
    without = program(MODEL, parameter_bytes, compute, has_counters=False).iteration_seconds(0)
    assert with_counters - without == pytest.approx(MODEL.average_message_seconds(8 * (7 + 3), 4))


def test_without_computation_all_gradients_are_ready_at_once() -> None:
    compute = np.zeros((3, 4))
    np.testing.assert_array_equal(
        allreduce_cost_model.overlapped_allreduce(MODEL, [1000, 2000], compute).end_seconds,
        allreduce_cost_model.allreduce(MODEL, [1000, 2000], compute).end_seconds,
    )
