"""Starts jobs on the torch.distributed backend in every supported way, and ends them in every way.

tests/parallel and tests/conformance check what the backend computes, and tests/multi_host runs it on several hosts.
"""

from __future__ import annotations

import json
import re
from contextlib import ExitStack

import pytest
from launch import PUSHREDUCE, TRAIN, launched, python, run, run_command, start_command
from ports import reserve_port
from slow_cases import slow_except

LOOP = """
import os, sys
import torch
import pushreduce

def train(algorithm="lasgd"):
    model = torch.nn.Linear(4, 1)
    optimizer = pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, algorithm)
    for _ in range(3):
        model(torch.ones(4) + pushreduce.rank()).sum().backward()
        optimizer.step()
    with optimizer.consensus():
        assert "mpi4py" not in sys.modules and "horovod" not in sys.modules
        os.write(1, f"rank {pushreduce.rank()} of {pushreduce.size()} has {model.weight.sum():.6f}\\n".encode())
"""


def script(tmp_path, body):
    (tmp_path / "script.py").write_text(LOOP + body)
    return python("script.py")


def assert_one_model(output, num_ranks=2):
    found = re.findall(rf"rank (\d) of {num_ranks} has (\S+)", output)
    assert sorted(rank for rank, _ in found) == list(map(str, range(num_ranks))), output
    assert len({weights for _, weights in found}) == 1, output


def by_hand(tmp_path, program, variables_of, num_ranks=2):
    """Starts each rank as a process of its own, with the variables that a launcher would set."""
    with ExitStack() as stack:
        common = {"MASTER_PORT": str(reserve_port())}
        jobs = [
            stack.enter_context(
                start_command(
                    program, log=tmp_path / f"{rank}.log", cwd=tmp_path, env=common | variables_of(rank)
                )
            )
            for rank in range(num_ranks)
        ]
        return [job.finish() for job in jobs]


def like_torchrun(rank):
    return {"RANK": str(rank), "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}


def test_srun_needs_no_mpi(tmp_path):
    def like_srun(rank):
        step = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_NODELIST": "127.0.0.[1-2]"}
        return step | {"SLURM_PROCID": str(rank), "PUSHREDUCE_BACKEND": "torch"}

    ranks = by_hand(tmp_path, script(tmp_path, "pushreduce.init()\ntrain('sgp')\n"), like_srun)
    assert [each.exit_code for each in ranks] == [0, 0], ranks
    assert_one_model("".join(each.output for each in ranks))


@pytest.mark.slow
def test_a_script_may_start_its_own_process_group_without_a_launcher(tmp_path):
    body = """
store = "file://" + os.path.abspath("store")
torch.distributed.init_process_group("gloo", store, rank=int(os.environ["NUMBER"]), world_size=2)
pushreduce.init()
train()

# With unequal numbers of steps, a call on torch's own group must first release the rank that is still stepping.
model = torch.nn.Linear(1, 1)
optimizer = pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
for _ in range(3 + 5 * pushreduce.rank()):
    model(torch.ones(1)).sum().backward()
    optimizer.step()
torch.distributed.all_reduce(total := torch.ones(1))
torch.distributed.all_gather_object(ranks := [None, None], pushreduce.rank())
assert (total.item(), ranks, torch.distributed.get_backend()) == (2, [0, 1], "gloo")
if pushreduce.rank() == 0:
    torch.distributed.send(total, 1)
else:
    torch.distributed.recv(total, 0)
optimizer.finish()
"""
    ranks = by_hand(tmp_path, script(tmp_path, body), lambda rank: {"NUMBER": str(rank)})
    assert [each.exit_code for each in ranks] == [0, 0], ranks
    assert_one_model("".join(each.output for each in ranks))


@pytest.mark.slow
def test_unusual_ranks_do_not_disturb_each_other(tmp_path):
    """A forked process fails, and a tensor of several segments is contiguous on only one rank."""
    body = """
import multiprocessing, threading
from pushreduce.communication.interface.averages import SEGMENT_BYTES
from pushreduce.optimizer.process import own_communicator

def fail_in_a_thread():
    thread = threading.Thread(target=lambda: 1 / 0)
    thread.start()
    thread.join()

pushreduce.init()
if pushreduce.rank() == 0:
    child = multiprocessing.get_context("fork").Process(target=fail_in_a_thread)
    child.start()
    child.join()
    assert child.exitcode == 1
expected = torch.arange(SEGMENT_BYTES // 4 + 2.0).view(2, -1) % 1000
own = expected - 1 if pushreduce.rank() == 0 else (expected + 1).t().contiguous().t()
assert torch.equal(own_communicator().average(own, "x"), expected)
train()
"""
    no_limit = {"PUSHREDUCE_TIME_LIMIT_SECONDS": "0"}
    ranks = by_hand(tmp_path, script(tmp_path, body), lambda rank: like_torchrun(rank) | no_limit)
    assert [each.exit_code for each in ranks] == [0, 0], ranks
    assert "ZeroDivisionError" in ranks[0].output
    assert_one_model("".join(each.output for each in ranks))


@pytest.mark.slow
def test_torchrun_restarts_a_job_whose_rank_has_died(tmp_path):
    """With a static rendezvous, the second attempt finds the first one's keys in torchrun's store."""
    body = """
pushreduce.init()
torch.distributed.init_process_group("gloo")  # left over from DDP
if pushreduce.rank() == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os.kill(os.getpid(), 9)
train()
"""
    torchrun = (
        f"torchrun --nproc-per-node 2 --max-restarts 1 --master-port {reserve_port()} --no-python".split()
    )
    finished = run_command([*torchrun, *script(tmp_path, body)], cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert_one_model(finished.output)


@pytest.mark.slow
def test_lightning_starts_one_rank_per_device(tmp_path):
    pytest.importorskip("lightning")
    body = """
import lightning
from pushreduce.integrations.lightning import PushReduceStrategy

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch, _):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

strategy = PushReduceStrategy(algorithm="sgp")
quiet = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False)
trainer = lightning.Trainer(accelerator="cpu", devices=2, max_epochs=1, strategy=strategy, **quiet)
module = Module()
trainer.fit(module, torch.utils.data.DataLoader(torch.arange(8.0)[:, None]))
assert trainer.global_step == 4
os.write(1, f"rank {trainer.global_rank} of {trainer.world_size} has {module.layer.weight.item():.6f}\\n".encode())
pushreduce.barrier()
"""
    finished = run_command(script(tmp_path, body), cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert_one_model(finished.output)


@pytest.mark.parametrize(("size_variable", "is_fixed"), [("PMI_SIZE", True), ("SLURM_STEP_NUM_TASKS", False)])
def test_lightning_adds_no_ranks_to_the_single_rank_of_mpirun(size_variable, is_fixed, monkeypatch):
    """They would inherit mpirun's variables, and each train alone."""
    pytest.importorskip("lightning")
    from pushreduce.integrations.lightning import _has_launcher

    monkeypatch.setenv(size_variable, "1")
    assert _has_launcher() is is_fixed


MISTAKES = {
    "an algorithm with locks": ("train('adpsgd')", r"AD-PSGD \(adpsgd\) needs remote locks, .* mpirun"),
    "an object that needs pickle": (
        "pushreduce.broadcast_object(torch.nn.ReLU(), root_rank=1)",
        "cannot send an object of type ReLU",
    ),
    "averages of different sizes": (
        "from pushreduce.optimizer.process import own_communicator\n"
        "own_communicator().average(torch.ones(1 + pushreduce.rank()), 'x')",
        r"differ in 'x' \(rank 0: average of float32, 1 elements; rank 1: .* 2 elements\)",
    ),
}


@pytest.mark.parametrize("mistake", slow_except(MISTAKES, "averages of different sizes"))
def test_a_mistake_ends_all_ranks_with_one_line(mistake, tmp_path):
    body, message = MISTAKES[mistake]
    ranks = by_hand(tmp_path, script(tmp_path, f"pushreduce.init()\n{body}\n"), like_torchrun)
    assert [each.exit_code for each in ranks] == [2, 2], ranks
    (line,) = [line for each in ranks for line in each.error_lines]
    assert re.search(message, line), line
    assert not any("Traceback" in each.output for each in ranks)


def test_a_killed_rank_is_named_and_ends_the_other(tmp_path):
    body = "pushreduce.init()\nif pushreduce.rank() == 1:\n    os.kill(os.getpid(), 9)\ntrain()\n"
    first, _ = by_hand(tmp_path, script(tmp_path, body), like_torchrun)
    assert first.exit_code != 0
    (line,) = first.error_lines
    assert re.match(r"error: rank 1 on \S+ is gone", line)


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"RANK": "0", "WORLD_SIZE": "2"}, "cannot find each other .* set MASTER_ADDR"),
        (like_torchrun(0) | {"PUSHREDUCE_BACKEND": "mpi"}, "would each train alone on the MPI backend"),
        (
            like_torchrun(0) | {"TORCHELASTIC_USE_AGENT_STORE": "True", "PET_NNODES": "2:4"},
            "start torchrun with TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1",
        ),
        (
            {"ACCELERATE_USE_CPU": "True", "KMP_BLOCKTIME": "1", "MASTER_ADDR": "127.0.0.1"},
            "`accelerate launch --cpu` starts one process that would train alone",
        ),
    ],
    ids=["no address", "the wrong backend", "an elastic job that would hang", "accelerate on CPUs"],
)
def test_a_job_that_cannot_start_says_why(variables, message, tmp_path):
    (finished,) = by_hand(tmp_path, script(tmp_path, "pushreduce.init()\n"), lambda _: variables, num_ranks=1)
    assert finished.exit_code == 2, finished.output
    (line,) = finished.error_lines
    assert re.search(message, line), line


@pytest.mark.slow
def test_a_run_matches_its_oracle_and_moves_between_the_backends(tmp_path):
    """The first part uses the torch backend under mpirun, which the later parts must not inherit."""
    run_dir = tmp_path / "run"
    options = f"--run-dir {run_dir} --algorithm sgp --staleness 1 --dtype float64 --epochs 0.5".split()
    finished = run(2, [*options, "--model", "mlp", "--backend", "torch", "--trace"], cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    replayed = run_command(python(str(PUSHREDUCE), "replay", str(run_dir)), cwd=tmp_path)
    assert replayed.exit_code == 0, replayed.output
    backends = [json.loads((run_dir / "environment.json").read_text())["backend"]]
    for epochs, launcher in [("1", "mpirun"), ("1.5", "torchrun")]:
        resume = python(str(TRAIN), "--run-dir", str(run_dir), "--resume", "--no-trace", "--epochs", epochs)
        finished = run_command(launched(2, resume, launcher), cwd=tmp_path)
        assert finished.exit_code == 0, finished.output
        assert "resumed at epoch" in finished.output
        assert "resets the optimizer" not in finished.output
        backends.append(json.loads((run_dir / "environment.json").read_text())["backend"])
    assert backends == ["torch", "mpi", "torch"]
