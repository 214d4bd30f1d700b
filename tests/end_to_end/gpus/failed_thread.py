"""Ends Horovod's background thread on rank 1 with a real exception, and then waits as the argument says."""

import sys

import horovod.torch as hvd
import torch
from horovod.torch import mpi_lib_v2

from pushreduce.communication.mpi import connection
from pushreduce.communication.mpi.collectives import horovod_thread, host_leaders

wait = sys.argv[1]
horovod_thread._PROBE_SECONDS = 0.2
if wait == "barrier":  # With a process set, the failed thread also hangs in its own clean-up.
    host_leaders.init_horovod = lambda hvd, places: hvd.init(process_sets=[hvd.ProcessSet([0])])
communicator = connection.connect()

# A healthy thread survives a wait with many probes.
communicator.wait_until(lambda: False, timeout_seconds=1.5)
assert communicator.average(torch.ones(1), "healthy").item() == 1
print("the healthy thread was left alone", flush=True)

# Horovod's thread divides the output in place, which autograd forbids for this tensor.
output = torch.zeros(1, requires_grad=communicator.rank == 1)
lost = mpi_lib_v2.horovod_torch_allreduce_async_torch_FloatTensor(
    torch.ones(1), output, 2, b"lost", hvd.Sum, 1.0, 1.0, 0
)
if communicator.rank == 0:
    communicator.wait_until(lambda: False)
elif wait == "barrier":
    communicator.barrier()
else:
    handle = communicator._in_flight("lost", [lost], output, output)
    while not handle.done():  # LASGD polls like this between its local steps.
        communicator.clock.sleep(0.01)
