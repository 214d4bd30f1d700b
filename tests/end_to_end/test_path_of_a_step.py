"""Which code a step enters, in a new process. With -s, it prints the counts."""

import json
import re
import sys
import tomllib
from collections import defaultdict

import pytest
from launch import ROOT, launched, python, run_command
from slow_cases import slow
from test_run import FINETUNE, finish, hosts  # noqa: F401

PROGRAM = """
import contextlib, json, os, sys, threading
import torch
import pushreduce
from pushreduce import algorithms
from pushreduce.algorithms.auto.candidates import streaming

entered, is_in_step = set(), False


def note(frame, event, _):
    if is_in_step and event == "call" and frame.f_globals.get("__name__", "").startswith("pushreduce."):
        entered.add((frame.f_code.co_filename.rpartition("/pushreduce/")[2], frame.f_code.co_qualname))


def watched(step, *arguments):
    global is_in_step
    sys.setprofile(note)
    is_in_step = True
    result = step(*arguments)
    is_in_step = False
    sys.setprofile(None)
    return result


def step(model, optimizer):
    model(torch.randn(4, 64)).square().mean().backward()
    optimizer.step()


threading.setprofile(note)
if sys.argv[1] == "train":
    from pushreduce.cli.train import main
    from pushreduce.research.training.loop import TrainingLoop

    TrainingLoop._step = lambda self, step=TrainingLoop._step: watched(step, self) if self.num_steps else step(self)
    with contextlib.suppress(SystemExit):
        main("--model mlp --epochs 0.5 --run-dir run".split())
    with open(f"imported{os.getpid()}", "w") as file:
        json.dump(list(sys.modules), file)
else:
    pushreduce.init()
    auto = [("localsgd", streaming(4, 1, 4, False).settings)]
    for name, settings in auto if sys.argv[1] == "auto" else [(each, {}) for each in algorithms.specs()]:
        model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 64))
        optimizer = pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters()), model, name, **settings)
        for _ in range(7):
            step(model, optimizer)
        watched(step, model, optimizer)
        optimizer.finish()
        optimizer.close()
with open(f"entered{os.getpid()}", "w") as file:
    json.dump(sorted(entered), file)
"""
UNDER_RUN = """
import json, os, runpy, sys, threading
from transformers import DefaultFlowCallback

entered, step = set(), 0


def note(frame, event, _):
    if step and event == "call" and frame.f_globals.get("__name__", "").startswith("pushreduce."):
        entered.add((step, frame.f_code.co_filename.rpartition("/pushreduce/")[2], frame.f_code.co_qualname))


def on_step_begin(self, args, state, control, **_):
    global step
    step = state.global_step + 1 if 4 <= state.global_step < 15 or 65 <= state.global_step < 76 else 0
    sys.setprofile(note if step else None)


DefaultFlowCallback.on_step_begin = on_step_begin
threading.setprofile(note)
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
with open(f"entered{os.getpid()}", "w") as file:
    json.dump(sorted(entered), file)
"""
"""Notes what all threads enter in the steps of `EARLY` and `SETTLED`. Lambdas and generator expressions count too."""
EARLY = range(5, 16)
"""In these steps, the ranks still compare every batch, and exchange their speeds every few steps."""
SETTLED = range(66, 77)
IN_4_BITS = ("--algorithm", "allreduce", "--setting", "compression=4bit:factored")
OF_NAMED_ALGORITHMS = (
    "algorithms/allreduce/",
    "optimizer/optimizer.py",
    "optimizer/guards/worker.py",
    "optimizer/guards/final_consensus.py",
    "optimizer/guards/masked_gradients.py",
    "optimizer/guards/master_weights.py",
    "optimizer/guards/replaced_weights.py",
    "optimizer/model_state/held_entries.py",
)
"""The wrapped optimizer and its guards, which no default step needs."""


def entered_in(folder):
    return [each for path in folder.glob("entered*") for each in json.loads(path.read_text())]


def forbidden_for_papers():
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (contract,) = (each for each in contracts if "the papers" in each["name"])
    return set(contract["forbidden_modules"])


def files_of_tour(subject):
    """Returns the files in the code tour's list for one step of the subject."""
    tour = (ROOT / "docs" / "design.md").read_text()
    section = tour.split(f"## One step of {subject}")[1].split("\n## ")[0]
    named = set(re.findall(r"^\d+\. .*?\(\.\./src/pushreduce/(\S+\.py)\)", section, re.MULTILINE))
    assert named
    return named


@pytest.mark.parametrize(
    ("caller", "launcher"), [slow("auto", "torchrun"), ("algorithms", "mpirun"), slow("train", "mpirun")]
)
def test_a_step_enters_no_adapter_and_follows_the_code_tour(caller, launcher, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    # A warm start has imported more than a run needs.
    program = [sys.executable, "program.py", caller] if caller == "train" else python("program.py", caller)
    command = launched(2, program, launcher)
    done = run_command(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
    assert done.exit_code == 0, done.output
    entered = entered_in(tmp_path)
    files = {path for path, _ in entered}
    classes = {(path, name.partition(".")[0]) for path, name in entered if re.match(r"_?[A-Z]", name)}
    print(f"{caller}: {len(files)} files and {len(classes)} classes")
    assert "algorithms/worker/worker.py" in files
    if caller == "train":
        assert files_of_tour("LASGD") <= files
        imported = {each for path in tmp_path.glob("imported*") for each in json.loads(path.read_text())}
        assert "pushreduce.algorithms.worker.worker" in imported
        assert not imported & forbidden_for_papers()


def size_of(entered):
    """Returns the numbers of functions and of files."""
    return len(entered), len({path for path, _ in entered})


@pytest.mark.slow
def test_a_step_of_run_follows_the_code_tour(hosts, tmp_path):  # noqa: F811
    (tmp_path / "program.py").write_text(UNDER_RUN)
    script = FINETUNE, "--arguments", json.dumps({"num_train_epochs": 9})
    finish(hosts.start_both(*IN_4_BITS, str(tmp_path / "program.py"), *script))
    by_step = defaultdict(set)
    for step, path, name in entered_in(hosts.disk(0)):
        if path.endswith(".py"):  # Generated methods, such as those of a dataclass, have no file.
            by_step[step].add((path, name))
    print("steps 5 and 6, which check and log, enter {} in {}".format(*size_of(by_step[5] | by_step[6])))
    for steps in (EARLY, SETTLED):
        # Some steps also log, evaluate or check the division of batches. The median is one that does not.
        usual = sorted((by_step[step] for step in steps), key=len)[len(steps) // 2]
        num_functions, num_files = size_of(usual)
        print(
            f"run: a usual step from {steps.start} on enters {num_functions} functions in {num_files} files"
        )
        files = {path for path, _ in usual}
        assert files_of_tour("`run`") <= files
    assert not {path for step in by_step.values() for path, _ in step if path.startswith(OF_NAMED_ALGORITHMS)}
