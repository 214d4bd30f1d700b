"""Sends tensors of a mock GPU through the real Horovod: first with NCCL missing on rank 1, then as if all had it."""

from importlib import import_module
from unittest.mock import patch

import horovod.torch as hvd
import lazy_gpu
import pytest
import torch
from half_precision import average_in_bfloat16
from horovod.torch import mpi_ops
from lazy_gpu import long_kernel, on_gpu

from pushreduce.communication.interface import compressed_average
from pushreduce.communication.mpi import connection, self_test
from pushreduce.communication.mpi.self_test import check_averages
from pushreduce.compression.formats import format_named

process = connection.start(quiet=True)
# It loads MPI, which must start first.
horovod_mpi = import_module("pushreduce.communication.mpi.horovod_mpi")
rank, size = process.rank, process.size
lazy_gpu.install(uuid=rank)
horovod_mpi.SEGMENT_BYTES = compressed_average.CHUNK_BYTES = 512
compressed_average.BYTES_IN_FLIGHT = 1024
self_test._NUM_ELEMENTS = 300
values = torch.randn(1000, generator=torch.Generator().manual_seed(rank))
given_to_horovod = []


def check_function(factory, tensor, original=mpi_ops._check_function):
    given_to_horovod.append(tensor.is_cuda)
    return original(factory, tensor)


def allreduce(source, result, name, operation, before, after, process_set, original=mpi_ops._allreduce_async):
    assert (operation, before, after) == (hvd.Sum, 1.0, 1 / size), "NCCL's average scales before it sums"
    return original(source, result, name, operation, before, after, process_set)


mpi_ops._check_function, horovod_mpi._allreduce_async = check_function, allreduce


def check_results(communicator):
    """Every result must have the bits that the CPU gives."""
    for dtype in (torch.float32, torch.bfloat16):
        own = values.to(dtype).view(2, 5, 10, 10).contiguous(memory_format=torch.channels_last)
        expected, sent = communicator.average(own, "cpu"), on_gpu(own)
        assert torch.equal(communicator.average(sent, "gpu").cpu(), expected)
        assert torch.equal(sent.cpu(), own)
        assert communicator.average(sent, "gpu", out=sent) is sent
        assert torch.equal(sent.cpu(), expected)
    with torch.inference_mode():
        assert communicator.average(on_gpu(torch.ones(3)), "metric").cpu().tolist() == [1, 1, 1]

    sent = on_gpu(values)
    communicator.broadcast(sent[::2], "every other")
    assert torch.equal(sent.cpu()[::2], communicator.allgather(values)[0][::2])
    assert torch.equal(sent.cpu()[1::2], values[1::2])

    residual, sent = values.clone(), on_gpu(values)
    expected = average_in_bfloat16(communicator, residual, "cpu").wait()
    lazy_gpu.streams_of_sums.clear()
    handle = average_in_bfloat16(communicator, sent, "gpu")
    with long_kernel():  # The next step is queued, and the average must not wait for it.
        assert torch.equal(handle.wait().cpu(), expected)
    assert torch.equal(sent.cpu(), residual)
    for wire_format in map(format_named, ["2bit:hadamard", "topk:0.1"]):
        residual, sent, mean = values.clone(), on_gpu(values), on_gpu(values)
        expected = communicator.average_compressed_async(
            residual, "cpu", wire_format, out=values.clone()
        ).wait()
        lazy_gpu.streams_of_sums.clear()
        handle = communicator.average_compressed_async(sent, "gpu", wire_format, out=mean)
        with long_kernel():
            assert torch.equal(handle.wait().cpu(), expected)
        assert torch.equal(sent.cpu(), residual)
    assert lazy_gpu.streams_of_sums
    assert lazy_gpu.default_stream not in lazy_gpu.streams_of_sums


hvd.nccl_built = lambda: rank != 1
staging = horovod_mpi.HorovodMPI()
check_results(staging)

# The call returns while the kernel that writes the input is still running, and the mean includes that write.
late = on_gpu(torch.zeros(1000))
with long_kernel(lambda: late.fill_(3.0 * rank)):
    handle = staging.average_async(late, "late")
    staging.average(values, "meanwhile")
    assert not handle.done()
assert torch.allclose(handle.wait().cpu(), torch.tensor(1.5 * (size - 1)))

# Staged averages are matched by name too.
names = [0, 1, 2] if rank % 2 else [2, 0, 1]
handles = {name: staging.average_async(on_gpu(torch.full((4,), 2.0**name)), str(name)) for name in names}
assert [handles[name].wait().cpu()[0].item() for name in range(3)] == [1, 2, 4]

# A CPU and a GPU send the same messages.
expected = average_in_bfloat16(staging, values.clone(), "cpu").wait()
sent = on_gpu(values) if rank else values.clone()
assert torch.equal(average_in_bfloat16(staging, sent, "mixed").wait().cpu(), expected)

assert check_averages(staging) == "Averages of CUDA tensors work, through host memory"
assert not any(given_to_horovod), "a Horovod without NCCL never completes an operation on a CUDA tensor"

hvd.nccl_built = lambda: True
direct = horovod_mpi.HorovodMPI()
check_results(direct)
assert any(given_to_horovod)
assert check_averages(direct) == "Averages of CUDA tensors work, through NCCL"

# NCCL is left out if the script has a group of its own, or if its versions differ.
given_to_horovod.clear()
with patch.object(horovod_mpi.nccl, "sizes_of_scripts_groups", lambda: [size]):
    assert direct.average(on_gpu(torch.ones(1)), "own group").cpu().item() == 1
with patch.object(horovod_mpi.nccl, "version", lambda: f"2.{rank}"):
    assert horovod_mpi.HorovodMPI().average(on_gpu(torch.ones(1)), "versions").cpu().item() == 1
assert not any(given_to_horovod)

handle = horovod_mpi.HorovodMPI().average_async(on_gpu(values), "unanswered")
with (
    patch.object(hvd, "poll", lambda handle: False),
    patch.object(horovod_mpi, "_SECONDS_FOR_NCCL", -1e6),
    pytest.raises(horovod_mpi.TimeLimitError, match="NCCL did not answer"),
):
    handle.wait()
handle.wait()

lazy_gpu.install(uuid="shared")
assert "NCCL needs a separate GPU for each rank" in check_averages(direct)
torch.cuda.is_available = lambda: rank == 0
assert "the NVIDIA driver is too old" in check_averages(direct)
print("all checks passed")
