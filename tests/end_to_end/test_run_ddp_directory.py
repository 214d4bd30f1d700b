"""Under `--ddp`, hosts with private disks share their working directory. The reference is torchrun on one disk."""

import json
import os
import re
import shutil
import signal

import pytest
import test_run
from launch import launched, python, run_command
from sharing_hosts import tree_of
from slow_cases import slow
from test_run import EXACT, SCRIPTS, SECONDS, await_text, finish, hosts, warnings_in  # noqa: F401

SCRIPT = str(SCRIPTS / "one_disk.py")
TRAINER = """
import os, torch
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

class Model(torch.nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": (super().forward(inputs) - labels).square().mean()}

class Watcher(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print("step", state.global_step, "done", flush=True)

torch.manual_seed(0)
# The held-out labels have the other sign, so the first checkpoint is the best.
rows, held_out = (
    [{"inputs": each, "labels": torch.full((400,), label)} for each in torch.randn(32, 400)] for label in (3.0, -3.0)
)
arguments = TrainingArguments(
    "out", max_steps=8, learning_rate=0.01, per_device_train_batch_size=4, eval_strategy="steps", eval_steps=2,
    save_steps=2, save_total_limit=2, load_best_model_at_end=True, disable_tqdm=True, use_cpu=True,
)
trainer = Trainer(Model(400, 400), arguments, train_dataset=rows, eval_dataset=held_out, callbacks=[Watcher()])
trainer.train(resume_from_checkpoint=get_last_checkpoint("out") if os.path.isdir("out") else None)
last = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry][-1]
print(f"losses {trainer.evaluate()['eval_loss']:.3f} {last:.3f}", flush=True)
"""
GENERATING = """
import os, pathlib, sys, torch
import torch.distributed as dist

sys.path.insert(0, os.getcwd())
dist.init_process_group("gloo")
if dist.get_rank() == 0:
    for name in ("generated.py", "kaggle.json"):
        pathlib.Path(name).write_text("newer = 1")
dist.barrier()
{}
torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))(torch.ones(1)).backward()
print("trained", flush=True)
"""
MAPPING = """
import numpy as np, torch
import torch.distributed as dist

plain_barrier = dist.barrier
dist.barrier = lambda *arguments, **keywords: plain_barrier(*arguments, **keywords)
dist.init_process_group("nccl")
is_first = dist.get_rank() == 0
if is_first:
    np.zeros(4, np.float32).tofile("of_torch")
    np.zeros(4, np.float32).tofile("of_numpy")
for value in (1.0, 2.0):
    dist.barrier()
    if is_first:
        maps = torch.from_file("of_torch", shared=True, size=4), np.memmap("of_numpy", np.float32, "r+")
        maps[0][:] = maps[1][:] = value
    dist.barrier()
    assert [np.fromfile(name, np.float32)[0] for name in ("of_torch", "of_numpy")] == [value, value]
dist.all_reduce(total := torch.ones(1), dist._make_nccl_premul_sum(3.0))
print("total", total.item(), flush=True)
with open("predictions", "a") as file:
    print(dist.get_rank(), file=file)
dist.barrier()
if is_first:
    print("read", open("predictions").read(), flush=True)
dist.barrier()
"""
STALLING = """
from pushreduce.run.sharing.outbox import Outbox

def serve(self, peer, pull, serve=Outbox.serve):
    if pull.offset and "checkpoint-6" in (self._record.file_with(pull.digest) or ""):
        print("the copy stalls", flush=True)
    else:
        serve(self, peer, pull)

Outbox.serve = serve
"""
SLOW_LINK = """
import time
from pushreduce.run.agent import signal_relay
from pushreduce.run.sharing.outbox import Outbox

def serve(self, peer, pull, serve=Outbox.serve):
    time.sleep(0.5)
    serve(self, peer, pull)

Outbox.serve = serve
signal_relay._SECONDS_TO_HANDLE = 3
"""
SAVING = """
import itertools, signal, sys, time, torch, torch.distributed as dist
from datetime import timedelta

dist.init_process_group("gloo")
pair = dist.new_group([0, 1], timeout=timedelta(seconds=3))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
for step in range(int(sys.argv[1])):
    model(torch.randn(2, 4)).sum().backward()
    optimizer.step()
    time.sleep(0.05)
    print("step", step, "done", flush=True)
    dist.all_reduce(count := torch.tensor(len(signals)))
    if count:
        break
for name in ("model.pt", "optimizer.pt"):
    if dist.get_rank() == 0:
        torch.save(torch.randn(1_000_000), name)
    if name == "model.pt":
        dist.barrier(pair)
"""


def under_torchrun(folder, *words, num_ranks=2):
    done = run_command(launched(num_ranks, python(*words), "torchrun"), cwd=folder, timeout_seconds=SECONDS)
    assert done.exit_code == 0, done.output
    return done.output


@pytest.mark.parametrize(
    ("options", "second_host_ranks"),
    [((), 1), slow(("--trusted-network",), 1), slow((), 2)],
    ids=["encrypted", "trusted", "three ranks"],
)
def test_a_program_for_one_disk_sees_what_it_does_under_torchrun(hosts, options, second_host_ranks):  # noqa: F811
    (hosts.disk(1) / "classes.json").write_text('["bee", "ant"]')
    words = ["--ddp", *EXACT, *options, SCRIPT]
    jobs = [hosts.start(0, *words), hosts.start(1, "--processes", str(second_host_ranks), *words)]
    under_torchrun(hosts.disk("one"), SCRIPT, num_ranks=1 + second_host_ranks)
    outputs = finish(jobs)
    assert not warnings_in(*outputs)
    expected = tree_of(hosts.disk("one"))
    trees = [tree_of(hosts.disk(host)) for host in range(2)]
    for host, tree in enumerate(trees):
        assert tree.keys() == expected.keys()
        for name in (name for name in tree if name.startswith("seen")):
            assert json.loads(tree[name]) == json.loads(expected[name])
        assert f"NODE_RANK {host}" in outputs[host]
    assert [set(tree.pop("log").split()) for tree in trees] == [
        {b"0"},
        set(b"1 2".split()[:second_host_ranks]),
    ]
    assert trees[0] == trees[1]
    assert [(hosts.disk(host) / ".pushreduce/set-aside").exists() for host in range(2)] == [False, True]


@pytest.mark.slow
@pytest.mark.parametrize("reading", ["import generated", "open('kaggle.json').read()", "import json"])
def test_reading_a_file_that_could_not_be_replaced_ends_the_job(hosts, tmp_path, reading):  # noqa: F811
    for name in ("generated.py", "kaggle.json"):
        (hosts.disk(1) / name).write_text("old = 1")
    script = tmp_path / "generating.py"
    script.write_text(GENERATING.format(reading))
    jobs = [hosts.start(host, "--ddp", *EXACT, str(script)) for host in range(2)]
    is_outdated = reading != "import json"
    for output in finish(jobs, exit_code=2 if is_outdated else 0):
        assert ("has read an outdated" in output) == is_outdated, output
        assert ("trained" in output) != is_outdated, output


@pytest.mark.slow
def test_maps_are_shared_and_no_rank_reads_half_of_a_common_file(hosts, tmp_path):  # noqa: F811
    (script := tmp_path / "mapping.py").write_text(MAPPING)
    for output in finish(hosts.start_both("--ddp", *EXACT, str(script)), exit_code=2):
        assert "total 6.0" in output
        assert "has read predictions, although several hosts" in " ".join(output.split())
        assert "Traceback" not in output
        assert "read 0" not in output


@pytest.mark.slow
@pytest.mark.parametrize("is_disk_lost", [False, True], ids=["same hosts", "new first host"])
def test_a_trainer_resumes_after_its_first_host_is_killed_during_a_copy(
    hosts,  # noqa: F811
    tmp_path,
    monkeypatch,
    is_disk_lost,
):
    (script := tmp_path / "trainer.py").write_text(TRAINER)
    with monkeypatch.context() as patch:
        patch.setattr(test_run, "WITHOUT_COST", STALLING + test_run.WITHOUT_COST)
        first, second = hosts.start_both("--ddp", *EXACT, str(script))
    await_text(first, "the copy stalls")
    first.kill()
    finish([second], 2)
    assert not (hosts.disk(1) / "out/checkpoint-6/model.safetensors").exists()
    if is_disk_lost:
        shutil.rmtree(hosts.disk(0))
    outputs = finish(hosts.start_both("--ddp", *EXACT, str(script)))
    expected = re.search("losses .*", under_torchrun(hosts.disk("one"), str(script)))[0]
    for output in outputs:
        assert expected in output
        assert "step 4 done" not in output
        assert "step 6 done" in output
    assert tree_of(hosts.disk(0) / "out") == tree_of(hosts.disk(1) / "out")


@pytest.mark.slow
def test_a_long_copy_shows_its_progress_and_counts_against_no_time_limit(hosts, tmp_path, monkeypatch):  # noqa: F811
    (script := tmp_path / "saving.py").write_text(SAVING)
    monkeypatch.setattr(test_run, "WITHOUT_COST", SLOW_LINK + test_run.WITHOUT_COST)
    first, second = hosts.start_both("--ddp", str(script), "1000000")
    await_text(first, "step 3 done")
    os.kill(first.pid, signal.SIGTERM)
    outputs = [*finish([first], 143), *finish([second], 2)]
    assert tree_of(hosts.disk(0)).keys() == {"model.pt", "optimizer.pt"}
    assert tree_of(hosts.disk(0)) == tree_of(hosts.disk(1))
    for output in outputs:
        assert re.search(r"copying model.pt from \S+ to \S+ .* of 4.0 MB", output)


@pytest.mark.slow
def test_the_last_line_counts_the_copying(hosts, tmp_path, monkeypatch):  # noqa: F811
    (script := tmp_path / "saving.py").write_text(SAVING)
    monkeypatch.setattr(test_run, "WITHOUT_COST", SLOW_LINK.replace("0.5", "1.5") + test_run.WITHOUT_COST)
    output, _ = finish(hosts.start_both("--ddp", str(script), "120"))
    assert re.search(r"the job took .* was copying the script's files .* in \.pushreduceignore", output)
