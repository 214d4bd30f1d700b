"""Under `--ddp`, stores, timeouts, threads and new wrappers keep the promises that torch makes for them."""

import pytest
from test_run import finish, hosts  # noqa: F401
from test_run_ddp import FORECAST

PRELUDE = """
import os, threading, time
from datetime import timedelta
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
net = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Linear(16, 16))
model, optimizer = DDP(net), torch.optim.AdamW(net.parameters(), 0.01)

def train(num_steps):
    for _ in range(num_steps):
        optimizer.zero_grad()
        model(torch.randn(8, 16)).square().mean().backward()
        optimizer.step()

def of_all_ranks(tensor):
    parts = [torch.empty_like(tensor) for _ in range(2)]
    dist.all_gather(parts, tensor.detach())
    return parts
"""
STORE_AND_HANDLES = """
import pytest

store = dist.distributed_c10d._get_default_store()
store.set(f"of {rank}", str(rank))
assert store.get(f"of {1 - rank}") == str(1 - rank).encode()
assert sorted(map(int, of_all_ranks(torch.tensor(store.add("count", 1))))) == [1, 2]
first, second = of_all_ranks(torch.tensor(int(store.compare_set("owner", "", str(rank)))))
assert first == second
assert store.delete_key(f"of {1 - rank}") and not store.check([f"of {1 - rank}"])
with pytest.raises(RuntimeError, match="no rank has set"):
    store.wait(["never"], timedelta(milliseconds=1))
store.set("text", "no number")
assert store.num_keys() >= 3 and store.multi_get(["text"]) == [b"no number"]
with pytest.raises(RuntimeError, match="cannot add"):
    store.add("text", 1)

ones = torch.ones(1)
assert dist.all_reduce(ones, async_op=True).wait(timedelta(minutes=1)) and ones == 2
assert dist.barrier(async_op=True).wait(timedelta(minutes=1))

group = dist.new_group()
with torch.inference_mode():
    unwaited = torch.ones(1)
if rank == 1:
    store.wait(["has started"])
dist.all_reduce(unwaited, group=group, async_op=True)
store.set("has started", "")
while unwaited != 2:
    time.sleep(0.01)
"""
TIMEOUTS = """
from pushreduce.communication.torch_distributed.communicator import time_limit_seconds
from pushreduce.optimizer import process
from pushreduce.algorithms.worker.coordinator import coordinator_of

def limits():
    return {time_limit_seconds(), coordinator_of(process.own_communicator())._channel.time_limit_seconds}

group = dist.new_group(backend="gloo", timeout=timedelta(hours=1))
assert limits() == {3600}
dist.set_timeout(timedelta(hours=2))
assert limits() == {7200}
dist.set_timeout(timedelta(hours=3), group)
dist.set_timeout(timedelta(minutes=20))
assert limits() == {10800}
"""
THREAD = """
train(4)
saver = threading.Thread(target=dist.all_gather_object, args=([None, None], "written", group))
if rank == 0:
    saver.start()
dist.all_reduce(torch.ones(1))
if rank == 1:
    saver.start()
saver.join()
"""
NEW_WRAPPER = """
for editors in ([0, 1], [0], [1]):
    train(4)
    if rank in editors:
        net[1].reset_parameters()
    before = of_all_ranks(net[1].weight)
    model = DDP(net)
    after = of_all_ranks(net[1].weight)
    assert torch.equal(*after) and torch.equal(*of_all_ranks(net[0].weight))
    if 0 in editors:
        assert torch.equal(after[0], before[0])
    else:
        assert torch.dist(after[0], before[0]) < torch.dist(*before) / 10
train(2)
"""
GLOO = """
assert dist.group.WORLD._get_sequence_number_for_group() > 0, "NCCL would not have started yet"
"""


def run(hosts, tmp_path, options, *parts):  # noqa: F811
    (script := tmp_path / "script.py").write_text("".join([PRELUDE, *parts]))
    finish(hosts.start_both(*options, "--ddp", *FORECAST, str(script)))


@pytest.mark.slow
def test_pushreduces_group_keeps_torchs_promises(hosts, tmp_path):  # noqa: F811
    run(hosts, tmp_path, [], STORE_AND_HANDLES, TIMEOUTS, THREAD, NEW_WRAPPER)


@pytest.mark.slow
def test_torchs_own_group_keeps_them_beside_an_algorithm(hosts, tmp_path):  # noqa: F811
    run(hosts, tmp_path, ["--trusted-network"], GLOO, TIMEOUTS, THREAD, NEW_WRAPPER)
