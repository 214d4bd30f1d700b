"""Sends tensors of a mock GPU through the torch.distributed backend, with a mock NCCL that passes them on to gloo."""

import threading
import time
from types import SimpleNamespace

import lazy_gpu
import torch
import torch.distributed as dist
from half_precision import average_in_bfloat16
from lazy_gpu import long_kernel, on_gpu

from pushreduce.communication.runtime.connection import connect

communicator = connect(backend="torch")
rank, size = communicator.rank, communicator.size
nccl_calls = []


class Event:
    def __init__(self, blocking=False):
        self.query = None

    def record(self, stream):
        self.query = stream.record_event().query

    def synchronize(self):
        assert threading.current_thread() is not threading.main_thread(), "the training thread must not wait"
        while not self.query():
            time.sleep(0.001)


class Nccl:
    Options = SimpleNamespace

    def __init__(self, store, rank, size, options):
        self._gloo = dist.ProcessGroupGloo(store, rank, size)

    def abort(self):
        pass

    def __getattr__(self, name):
        def call(*arguments):
            stream = lazy_gpu.current_stream()
            assert stream is not lazy_gpu.default_stream
            earlier_work = Event()
            earlier_work.record(stream)
            earlier_work.synchronize()
            nccl_calls.append(name)
            return getattr(self._gloo, name)(*arguments)

        return call


lazy_gpu.install(uuid=rank)
lazy_gpu.Stream.wait_event = lambda stream, event: stream.queue.append(event.query)
torch.cuda.Event, dist.ProcessGroupNCCL, dist.is_nccl_available = Event, Nccl, lambda: True

values = torch.randn(1000, generator=torch.Generator().manual_seed(rank))
expected = communicator.average(values, "cpu")
assert not nccl_calls
assert torch.equal(communicator.average(on_gpu(values), "gpu").cpu(), expected)

residual, sent = values.clone(), on_gpu(values)
expected = average_in_bfloat16(communicator, residual, "cpu").wait()
handle = average_in_bfloat16(communicator, sent, "gpu")
with long_kernel():  # The next step is queued, and the average must not wait for it.
    assert torch.equal(handle.wait().cpu(), expected)
assert torch.equal(sent.cpu(), residual)

sent = on_gpu(values)
communicator.broadcast(sent, "broadcast")
assert torch.equal(sent.cpu(), communicator.allgather(values)[0])
probe = ["allreduce", "allreduce", "broadcast"]
assert nccl_calls == [*probe, *probe, "allreduce", "broadcast"]

# The call returns while the kernel that writes the input is still running, and the mean includes that write.
late = on_gpu(torch.zeros(1000))
with long_kernel(lambda: late.fill_(3.0 * rank)):
    handle = communicator.average_async(late, "late", out=late)
    # Control counters on the CPU do not wait for the GPU.
    assert communicator.average(torch.ones(2), "counters").tolist() == [1, 1]
    assert not handle.done()
assert torch.allclose(handle.wait().cpu(), torch.tensor(1.5 * (size - 1)))

# Once any rank is in an NCCL group of the script's, all leave NCCL to it.
nccl_calls.clear()
if rank == 1:
    dist.Backend.register_backend("mock_nccl", dist.ProcessGroupGloo, devices=["cpu"])
    dist.init_process_group("mock_nccl", store=dist.HashStore(), rank=0, world_size=1)
for _ in range(2):
    assert torch.equal(communicator.average(on_gpu(values), "gpu").cpu(), communicator.average(values, "cpu"))
assert not nccl_calls
print("all checks passed")
