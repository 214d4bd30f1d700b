"""With FSDP2, a GPU does the arithmetic of streaming Local SGD, and a host alone moves no weights."""

import gc
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from fake_device import run_on_fake_gpus
from sharded_on_one_rank import like, mesh_of_one_rank, sharded
from slow_cases import slow

from pushreduce.algorithms.auto.candidates import streaming
from pushreduce.algorithms.worker.sharding.shards import local_part
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.runtime.devices import gpus
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.optimizer.keywords import settings_of

SHAPES, STEP_SECONDS = [(700, 24), (24, 500), (24, 24), (5,), (6, 4, 3, 3)], 0.25
NUM_WEIGHTS = sum(torch.Size(each).numel() for each in SHAPES)
AUTO = settings_of("localsgd", streaming(4, 1, 4, False).settings)


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr("pushreduce.communication.interface.staging._MIN_ELEMENTS", 6000)
    monkeypatch.setattr("pushreduce.communication.interface.compressed_average._MAX_CHUNK_ELEMENTS", 4096)

    def run(name, settings, *, on_gpu=True, num_hosts=2, num_steps=6, dtype=torch.float32):
        def body(communicator, gpu=None):
            generator = torch.Generator().manual_seed(communicator.rank)
            values = [torch.randn(each, generator=generator, dtype=dtype) for each in SHAPES]
            model = sharded([each.clone() for each in values], mesh, gpu)
            optimizer = torch.optim.SGD(model.parameters(), 0.1, weight_decay=0.01)
            algorithm, work = build_algorithm(name, model, optimizer, communicator, settings), []
            for parameter, each in zip(model, values, strict=True):
                parameter.grad = like(parameter, each.flip(0))
            for _ in range(num_steps):
                with gpu.step() if gpu else nullcontext():
                    (gpu.compute if gpu else communicator.clock.sleep)(STEP_SECONDS)
                    algorithm.step(8)
                work.append(gpu and gpu.work.copy())
            num_rounds = algorithm.stats.messages
            with algorithm.consensus():
                weights = torch.cat([local_part(each).cpu().flatten() for each in model])
            return SimpleNamespace(weights=weights, work=work, gpu=gpu, num_rounds=num_rounds)

        bandwidth = 4.25 * NUM_WEIGHTS / 4 / (0.6 * STEP_SECONDS)
        cluster = simulated_cluster(
            ClusterModel(num_hosts, bandwidth, latency_seconds=1e-4, step_seconds=STEP_SECONDS)
        )
        return (run_on_fake_gpus(cluster, body) if on_gpu else cluster.run(body))[0]

    with mesh_of_one_rank() as mesh:
        yield run


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("localsgd", AUTO),
        slow("localsgd", replace(AUTO, delay_steps=0, num_fragments=1)),
        slow("localsgd", replace(AUTO, delay_steps=3, compression="none")),
        slow("lasgd", None),
    ],
)
def test_a_gpu_gets_the_weights_of_a_cpu(run, name, settings):
    on_gpu, on_cpu = (
        run(name, settings, on_gpu=each, num_steps=3, dtype=torch.float64) for each in (True, False)
    )
    torch.testing.assert_close(on_gpu.weights, on_cpu.weights, rtol=0, atol=1e-6)


def test_the_host_only_stores_and_sends_and_keeps_the_pace_of_a_cpu(run):
    result = run("localsgd", replace(AUTO, pace="own"))
    first, last = result.work[-5], result.work[-1]
    # These are the checksums of the messages, which here are far shorter than the rows to which they are padded.
    assert (last["cpu_elements"] - first["cpu_elements"]) / (2 * NUM_WEIGHTS) < 5
    assert result.num_rounds == 6


def test_a_host_alone_neither_moves_weights_nor_waits(run):
    result = run("lasgd", None, num_hosts=1)
    work = result.work[-1] - result.work[-2]
    assert work["bytes_to_gpu"] + work["bytes_from_gpu"] == 4, "only the check for NaN"
    assert work["cpu_elements"] + work["cpu_copied_elements"] < 50, "only the counters"
    assert not any(result.gpu.waits[1:])


@pytest.mark.parametrize("code", [0, 2])
def test_pinned_memory_is_released_with_its_tensor_and_a_failure_is_a_warning(monkeypatch, recwarn, code):
    released = []
    runtime = SimpleNamespace(cudaHostRegister=lambda *_: code, cudaHostUnregister=released.append)
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    gpus.pin(tensor := torch.ones(8))
    address, view = tensor.data_ptr(), torch.from_dlpack(tensor[2:])
    del tensor
    gc.collect()
    assert not released
    del view
    assert released == ([] if code else [address])
    assert any("cannot pin" in str(each.message) for each in recwarn) == bool(code)
