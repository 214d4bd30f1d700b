"""`timing_wait` attributes a slow all-reduce to waiting, and the passes themselves to the script."""

from launch import python, run_command

PROGRAM = """
import contextlib, types, torch, torch.distributed as dist
from torch.utils.checkpoint import checkpoint
import pushreduce
from pushreduce.optimizer import process
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.run.ddp import torch_group

pushreduce.init(backend="torch", process_group=False)
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
clock = types.SimpleNamespace(now=0.0)
stopwatch = coordinator_of(process.own_communicator()).stopwatch
stopwatch.clock = types.SimpleNamespace(now=lambda: clock.now)


def timed_backward(roots, *arguments, backward=torch.autograd.backward, **keywords):
    with torch_group.timing_wait(roots):
        backward(roots, *arguments, **keywords)


torch.autograd.backward = timed_backward


def advance(seconds):
    clock.now += seconds


def slow_hook(state, bucket):
    torch.autograd.Variable._execution_engine.queue_callback(lambda: advance(0.125))
    (future := torch.futures.Future()).set_result(bucket.buffer())
    return future


class Model(torch.nn.ModuleList):
    def forward(self, values):
        advance(1.0)
        for layer in self:
            values = checkpoint(layer, values, use_reentrant=True)
        return values


model = torch.nn.parallel.DistributedDataParallel(Model(torch.nn.Linear(2, 2) for _ in range(3)))
model.register_comm_hook(None, slow_hook)
before = stopwatch.read()
for context in (model.no_sync, contextlib.nullcontext, contextlib.nullcontext):
    with context():
        model(torch.ones(2, requires_grad=True)).sum().backward()
print("waited", stopwatch.read().since(before).link, "of", clock.now)
"""


def test_a_step_with_accumulation_and_reentrant_checkpoints(tmp_path):
    (script := tmp_path / "script.py").write_text(PROGRAM)
    done = run_command(
        python(str(script)), cwd=tmp_path, timeout_seconds=120, env={"GLOO_SOCKET_IFNAME": "lo"}
    )
    assert "waited 0.25 of 3.25" in done.output, done.output
