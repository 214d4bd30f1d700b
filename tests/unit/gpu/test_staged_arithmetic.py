"""With offloading or `join`, a GPU does all arithmetic over the weights, and gets the results of a CPU."""

from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from slow_cases import slow
from torch import nn

from experiments.slow_links.host_network import SimulatedHosts
from pushreduce.algorithms.auto.candidates import streaming
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD
from pushreduce.algorithms.worker.membership.group import Group
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.interface import pinned_memory
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.keywords import settings_of

STEP_SECONDS = 0.25
SHAPES = [(700, 24), (), (24, 500), (24, 24), (5,), (24, 24), (6, 4, 3, 3)]
"""A tall and a wide matrix that are larger than a piece, parameters that share one, and sizes that are odd."""
NUM_WEIGHTS = sum(torch.Size(each).numel() for each in SHAPES)
AUTO = settings_of("localsgd", streaming(4, 1, 4, True).settings)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr("pushreduce.communication.interface.staging._MIN_ELEMENTS", 3000)
    monkeypatch.setattr("pushreduce.communication.interface.compressed_average._MAX_CHUNK_ELEMENTS", 4096)
    monkeypatch.setattr("pushreduce.algorithms.streaming.whitening._MAX_BLOCK_ROWS", 7)


def new_model(gpu, dtype=torch.float32):
    generator = torch.Generator().manual_seed(0)
    model = nn.ParameterList(torch.randn(each, generator=generator, dtype=dtype) for each in SHAPES)
    model.to(CUDA if gpu else "cpu")
    return model, torch.optim.SGD(model.parameters(), 0.1, weight_decay=0.01)


def train(algorithm, gpu, seed, num_steps, sleep, num_passes=1, meet=lambda: None):
    """Half of the tall matrix only decays, and the wide one is frozen after two steps."""
    generator, model = torch.Generator().manual_seed(seed), algorithm.model
    gradients = [torch.randn(each.shape, generator=generator, dtype=each.dtype) for each in model]
    gradients[0][::2] = 0
    gradients = [each.to(model[0].device) for each in gradients]
    for step in range(num_steps):
        with gpu.step() if gpu else nullcontext():
            for _ in range(num_passes - 1):
                with algorithm.accumulating():
                    sleep(STEP_SECONDS / num_passes)  # The CPU cannot queue a whole long step ahead.
            if gpu:
                seen = getattr(algorithm, "_applied", None) is not None, algorithm.progress.agreed_samples
                vars(gpu).setdefault("before_step", []).append(seen)
            (gpu.compute if gpu else sleep)(STEP_SECONDS / num_passes)
            for index, each in enumerate(model):
                each.grad = None if index == 2 and step >= 2 else gradients[index]
            algorithm.step(8)
        if gpu:
            meet()  # The counts are those of all ranks, so none may be a step ahead.
            vars(gpu).setdefault("work_by_step", []).append(gpu.work.copy())
            meet()


def weights_of(algorithm):
    return torch.cat([each.detach().cpu().flatten() for each in algorithm.model])


def run_fixed(
    settings,
    *,
    on_gpu,
    num_steps=9,
    dtype=torch.float32,
    seconds_per_round=0.01,
    size=2,
    num_passes=1,
    in_lockstep=False,
):
    def body(communicator, gpu=None):
        model, optimizer = new_model(gpu, dtype)
        algorithm = build_algorithm("localsgd", model, optimizer, communicator, settings)
        algorithm.relative_batch_size = 1.0 if dtype == torch.float32 else (0.5, 1.5, 1.0)[communicator.rank]
        meet = communicator.barrier if in_lockstep else lambda: None
        train(algorithm, gpu, communicator.rank, num_steps, communicator.clock.sleep, num_passes, meet)
        num_rounds = algorithm.stats.messages
        algorithm.finish()
        return weights_of(algorithm), num_rounds, gpu

    bits_per_round = 4.25 * NUM_WEIGHTS / 4 * 2 * (size - 1) / size
    model = ClusterModel(
        size, bits_per_round / seconds_per_round, latency_seconds=1e-4, step_seconds=STEP_SECONDS
    )
    cluster = simulated_cluster(model)
    return (run_on_fake_gpus(cluster, body) if on_gpu else cluster.run(body))[0]


class VirtualLock:
    """Lets the other thread of a simulated host run, which may be waiting for the GPU while it holds the lock."""

    def __init__(self, network):
        self._sleep, self._is_held = network.sleep, False

    def acquire(self, blocking=True):
        while self._is_held and blocking:
            self._sleep(1e-3)
        was_free, self._is_held = not self._is_held, True
        return was_free

    def release(self, *_):
        self._is_held = False

    __enter__, __exit__ = acquire, release


def run_joining(*, on_gpu, num_steps=9, labels="ab", num_buffers=0):
    def body(communicator, network, gpu=None):
        model, optimizer = new_model(gpu)
        for index in range(num_buffers):
            model.register_buffer(f"count{index}", torch.tensor(index).to(model[0].device))
        settings = replace(AUTO, pace="own")
        host = build_algorithm("localsgd", model, optimizer, communicator, settings, join=lambda: network)
        host.assigner.leader.announce, host.assigner.leader._channel.lock = (
            lambda _: None,
            VirtualLock(network),
        )
        train(host, gpu, world.hosts.index(network), num_steps, network.sleep)
        num_rounds = host.stats.messages
        host.finish()
        network.sleep(5.0 * len(labels))  # The other host's last changes arrive.
        with host.consensus():
            weights = weights_of(host)
        host.close()
        return weights, num_rounds, gpu

    world = SimulatedHosts(labels, labels, round_trip_seconds=0.02, jitter=0.0)
    for each in world.hosts[2:]:
        each.bytes_per_second = NUM_WEIGHTS / 15
    return run_on_fake_gpus(world, body, copy_seconds=0.0) if on_gpu else world.run(body)


@pytest.mark.parametrize(
    ("settings", "size"),
    [
        (AUTO, 2),
        slow(AUTO, 3),
        slow(replace(AUTO, outer="nesterov", low_memory=True, compression="4bit"), 3),
        slow(replace(AUTO, delay_steps=0, num_fragments=1, compression="float16"), 2),
        slow(replace(AUTO, delay_steps=3, compression="none"), 3),
        slow(replace(AUTO, local_steps=2, delay_steps=2, num_fragments=1), 2),
        slow(LocalSGDSettings(outer="whitened", local_steps=2, offload=True), 2),
    ],
)
def test_a_gpu_computes_in_pieces_what_a_cpu_computes_at_once(settings, size):
    on_gpu, on_cpu = (
        run_fixed(settings, on_gpu=each, dtype=torch.float64, size=size, num_steps=5)[0]
        for each in (True, False)
    )
    torch.testing.assert_close(on_gpu, on_cpu, rtol=0, atol=1e-6)


@pytest.mark.parametrize(
    "settings", [slow(AUTO), replace(AUTO, local_steps=8, delay_steps=2), slow(replace(AUTO, pace="own"))]
)
def test_the_outer_step_starts_between_the_passes_of_its_step_and_gives_the_same_weights(settings):
    (late, _, alone), (early, _, gpu) = (
        run_fixed(settings, on_gpu=True, num_steps=4, num_passes=each) for each in (1, 8)
    )
    assert (alone.before_step[-1][0], gpu.before_step[-1][0]) == (False, True)
    assert [samples for _, samples in alone.before_step] == [samples for _, samples in gpu.before_step]
    assert torch.equal(early, late)


@pytest.mark.slow
def test_an_offer_is_copied_to_the_host_while_another_fragment_is_fetched(monkeypatch):
    def noting_time(name):
        def noted(rule, *arguments, call=getattr(StreamingLocalSGD, name)):  # noqa: B008
            start = torch.cuda.current_stream().idle_at
            result = call(rule, *arguments)
            if result:
                waits[name].append(torch.cuda.current_stream().idle_at - start)
            return result

        monkeypatch.setattr(StreamingLocalSGD, name, noted)

    waits = {"offer": [], "follow": []}
    for name in waits:
        noting_time(name)
    run_fixed(AUTO, on_gpu=True, num_steps=3)
    # In virtual time, only the ranks' first offers hold up the steps, because they have nothing to run beside.
    assert min(waits["offer"][:2] + waits["follow"]) > 0
    assert waits["offer"][2:6] == [0.0] * 4


def assert_host_only_stores_and_sends(gpu):
    """Looks at the four steps of one average, on two ranks."""
    assert [dict(each) for each in gpu.waits[4:] if each] == []
    first, last = gpu.work_by_step[-5], gpu.work_by_step[-1]
    per_weight = {name: (count - first[name]) / (2 * NUM_WEIGHTS) for name, count in last.items()}
    # These are the checksums of the messages, which here are far shorter than the rows to which they are padded.
    assert per_weight["cpu_elements"] < 5
    assert 3 < per_weight["bytes_between_steps"] < 4.1  # The offer leaves on a stream of its own.
    assert per_weight["bytes_to_gpu"] + per_weight["bytes_from_gpu"] < 140


def test_an_offloading_host_only_stores_and_sends():
    assert_host_only_stores_and_sends(run_fixed(AUTO, on_gpu=True, num_steps=6, in_lockstep=True)[2])


def test_hosts_that_join_only_store_and_send_and_take_the_local_steps_of_a_cpu():
    (weights, on_gpu, gpu), (others, *_) = run_joining(on_gpu=True)
    expected, on_cpu, _ = run_joining(on_gpu=False)[0]
    assert_host_only_stores_and_sends(gpu)
    assert torch.equal(weights, others)
    assert on_gpu == on_cpu >= 7
    assert torch.dist(weights, expected) < 0.05 * expected.norm()


@pytest.mark.slow
def test_the_rounds_of_a_group_run_on_a_gpu_beside_those_of_all(monkeypatch):
    def counted(group, offered, take_round=Group.take_round):
        take_round(group, offered)
        steps.append(sum(each.num_steps for each in group.headers.values()))

    steps = []
    monkeypatch.setattr(Group, "take_round", counted)
    (weights, _, gpu), (others, *_), _ = run_joining(on_gpu=True, num_steps=50, labels="abs")
    assert sum(map(bool, steps)) > 20
    assert [dict(each) for each in gpu.waits[4:] if each] == []
    assert torch.equal(weights, others)
    expected = run_joining(on_gpu=False, num_steps=50, labels="abs")[0][0]
    assert torch.dist(weights, expected) < 0.15 * expected.norm()  # The rounds fall between other steps.


@pytest.mark.parametrize("offloads", [False, slow(True)])
@pytest.mark.parametrize("steps_per_round", [0.6, slow(1.6)])
def test_a_gpu_at_its_own_pace_takes_the_local_steps_of_a_cpu(steps_per_round, offloads):
    settings = replace(AUTO, pace="own", offload=offloads)
    on_gpu, on_cpu = (
        run_fixed(settings, on_gpu=each, num_steps=8, seconds_per_round=steps_per_round * STEP_SECONDS)[1]
        for each in (True, False)
    )
    assert on_gpu == on_cpu == (8 if steps_per_round < 1 else 5)


def test_parameters_on_a_gpu_are_aligned_and_have_the_payload_of_a_cpu():
    def body(communicator, gpu):
        payloads = []
        for each in (gpu, None):
            flat = FlatParameters(new_model(each)[0].parameters())
            flat.copy_to(payload := flat.new_payload())
            payloads.append(
                (
                    payload.cpu(),
                    (flat.row_ends(4), flat.checksum()),
                    [address % 16 for address in flat.addresses],
                )
            )
        return payloads

    (on_gpu, on_cpu), *_ = run_on_fake_gpus(SimulatedCluster(1), body)
    assert torch.equal(on_gpu[0], on_cpu[0])
    assert on_gpu[1] == on_cpu[1]
    assert not any(on_gpu[2])
    assert any(on_cpu[2])


@pytest.mark.slow
def test_all_buffers_of_a_joining_host_share_one_wait():
    def waits(num_buffers):
        (_, _, gpu), _ = run_joining(on_gpu=True, num_buffers=num_buffers)
        return sum(gpu.waits[4:], Counter()).total()

    assert waits(20) == waits(1)


def test_hosts_that_cannot_pin_memory_get_the_same_weights(monkeypatch):
    def empty(*arguments, pin_memory=False, **keywords):
        if pin_memory:
            raise RuntimeError("CUDA error: out of memory")
        return torch.empty(*arguments, **keywords)

    def body(communicator, gpu):
        algorithm = build_algorithm("localsgd", *new_model(gpu), communicator, AUTO)
        train(algorithm, gpu, communicator.rank, 5, communicator.clock.sleep)
        algorithm.finish()
        return weights_of(algorithm)

    expected = run_on_fake_gpus(SimulatedCluster(2), body)
    monkeypatch.setattr(pinned_memory, "torch", SimpleNamespace(empty=empty, empty_like=torch.empty_like))
    with pytest.warns(UserWarning, match="cannot pin"):
        torch.testing.assert_close(run_on_fake_gpus(SimulatedCluster(2), body), expected, rtol=0, atol=0)
