"""A program for torchrun that expects one disk, or handles a signal, in the way that its argument names."""

import atexit
import itertools
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from safetensors.torch import load_file

habit = sys.argv[1]
net = torch.nn.Linear(4, 1)
if habit == "reads_first":
    load_file("my weights.safetensors")
if habit == "saves_late":  # This runs after pushreduce has told the agent that the script has returned.
    register = atexit.register
    atexit.register = lambda action, *rest: [
        rest and register(print, *rest, flush=True),
        register(action, *rest),
    ][1]
dist.init_process_group("gloo")
is_first = dist.get_rank() == 0
torch.save(torch.randn(3), f"data{dist.get_rank()}.pt")
if os.path.exists("snapshot.pt"):
    net.load_state_dict(torch.load("snapshot.pt"))
torch.load(f"data{dist.get_rank()}.pt")
net.load_state_dict(net.state_dict())
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(net.parameters(), 0.01)
signals = []


def train(steps):
    for step in steps:
        optimizer.zero_grad()
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        if step in (0, 10):
            print(f"step {step} done", flush=True)
        if habit == "agrees_to_stop":
            dist.all_reduce(count := torch.tensor(len(signals)))
            if count:
                return


class SlowToExit:
    """Holds up Python's finalisation until another process has opened a named pipe and has ended."""

    def __del__(self, pipe=sys.argv[-1], open_pipe=os.open, read=os.read, mode=os.O_RDONLY):
        read(open_pipe(pipe, mode), 1)


if habit == "agrees_to_stop":
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    train(itertools.count())
    dist.destroy_process_group()
    torch.save(net.state_dict(), "last.pt")
    if is_first:
        sys.slow_to_exit = SlowToExit()  # Python always finalises this module.
    else:
        os.open(sys.argv[-1], os.O_WRONLY)
    sys.exit()
if habit == "saves_at_ctrl_c":
    try:
        train(itertools.count())
    except KeyboardInterrupt:
        dist.destroy_process_group()
        torch.save(net.state_dict(), "last.pt")
        raise
if habit == "trains_until_alone":
    train(itertools.count() if dist.get_world_size() > 1 else range(3))

if habit == "has_no_wrapper":
    torch.load("teacher.pt")
    model = net
    dist.barrier()
train(range(3))
if habit in ("loads_late", "loads_last"):
    torch.load("teacher.pt")
if habit in ("loads_late", "has_no_wrapper"):
    train(itertools.count())
if habit == "loads_own":
    torch.save(torch.nn.Linear(4, 1).state_dict(), "teacher.pt")
    torch.load("teacher.pt")
if is_first:
    torch.save(net.state_dict(), "best.pt")
    os.makedirs("best.parts", exist_ok=True)
dist.barrier()
if habit == "writes_into_folder":
    torch.save(net.state_dict(), f"best.parts/{dist.get_rank()}.pt")
if habit == "saves_late" and is_first:
    while not os.path.exists("go"):
        time.sleep(0.05)
if habit == "loads_best":
    net.load_state_dict(torch.load("best.pt"))
if habit == "catches_error":
    try:
        torch.load(os.path.abspath("best.pt"))
    except OSError:
        sys.exit(1)
if habit == "loads_best_if_there" and os.path.exists("best.pt"):
    net.load_state_dict(torch.load("best.pt"))
if habit == "waits_if_there" and os.path.exists("best.pt"):
    dist.barrier()
if habit != "saves_late":
    dist.destroy_process_group()
