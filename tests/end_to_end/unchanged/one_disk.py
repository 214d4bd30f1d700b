"""A program for torchrun with the habits by which public programs rely on one disk. Each rank saves what it sees."""

import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist

rank = int(os.environ["RANK"])
size = int(os.environ["WORLD_SIZE"])
is_first = rank == 0
is_last = rank == size - 1
seen = {}


def from_first(value):
    values = [value]
    dist.broadcast_object_list(values)
    return values[0]


if is_first:
    Path("classes.json").write_text('["ant", "bee"]')
dist.init_process_group("gloo")
seen["classes"] = Path("classes.json").read_text()

# All ranks write their results into a new folder, from which the first collects them.
parts = from_first(os.path.relpath(tempfile.mkdtemp(dir=".")) if is_first else None)
Path(parts, f"part_{rank}").write_text(str(rank))
dist.barrier()
seen["parts"] = sorted(path.read_text() for path in Path(parts).iterdir())
dist.barrier()
if is_first:
    shutil.rmtree(parts)
dist.all_reduce(torch.zeros(1))
seen["parts remain"] = os.path.exists(parts)

# The first rank names the checkpoints' folder by its absolute path, renames each checkpoint, and keeps two.
out = from_first(Path("out").absolute())
seen["is in own directory"] = out.parent == Path.cwd()
torch.manual_seed(0)
net = torch.nn.Linear(300, 300)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.parameters())
for step in range(4):
    optimizer.zero_grad()
    model(torch.full((1, 300), rank + 1.0)).square().mean().backward()
    optimizer.step()
    with open("log", "a") as log:
        print(rank, file=log)
    if is_first:
        (out / "partial").mkdir(parents=True)
        scores = {str(out / f"checkpoint-{step}"): 1.0}
        torch.save({"model": net.state_dict(), "callbacks": {"scores": scores}}, out / "partial/model.pt")
        (out / "partial").rename(out / f"checkpoint-{step}")
        shutil.rmtree(out / f"checkpoint-{step - 2}", ignore_errors=True)
    dist.all_gather_object([None] * size, step)
    seen[f"checkpoints {step}"] = sorted(os.listdir(out))
    loaded = torch.load(out / f"checkpoint-{step}/model.pt")
    seen[f"sum {step}"] = round(float(loaded["model"]["bias"].sum()), 4)
    seen[f"path {step}"] = [os.path.relpath(path) for path in loaded["callbacks"]["scores"]]

# Other kinds of call carry the last rank's files to the first.
pair = dist.new_group([0, size - 1])
calls = {
    "send": lambda: dist.send(torch.zeros(1), 0) if is_last else dist.recv(torch.zeros(1), size - 1),
    "group": lambda: dist.barrier(pair),
    "async": lambda: dist.all_reduce(torch.zeros(1), group=pair, async_op=True).wait(),
}
for name, call in calls.items() if is_first or is_last else ():
    if is_last:
        Path(name).write_text(name)
    call()
    seen[name] = Path(name).read_text()

dist.destroy_process_group()
Path(f"seen{rank}.json").write_text(json.dumps(seen))
if is_first:
    torch.save(net.state_dict(), out / "final.pt")
print("NODE_RANK", os.environ.get("NODE_RANK"), file=sys.stderr)
