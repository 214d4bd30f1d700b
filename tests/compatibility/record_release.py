"""Records what a release offers and what it writes, into `releases/NAME/`.

    git archive COMMIT | tar -x -C TREE
    PYTHONPATH=TREE/src python tests/compatibility/record_release.py NAME TREE [SKIPPED ...]

Run it once for each release. The tests need only its results, which must never be edited afterwards.
SKIPPED names archives of jobs, such as `stopped_jobs`, that would only repeat those of the release before.
"""

from __future__ import annotations

import copy
import io
import json
import lzma
import multiprocessing
import os
import re
import runpy
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import ddp_jobs
import mid_epoch_jobs
import prepared_jobs
import ssh_jobs
import torch
import torch._dynamo  # Every optimizer imports it, so the forks should inherit it.
import unchanged_jobs
from command_flags import flags_of
from optimizer_program import NUM_RANKS, build, train
from output_keys import output_keys
from public_names import documented_names
from stopped_jobs import (
    LOW_MEMORY,
    PROGRAM,
    SMALL,
    WHITENED,
    probe_arithmetic,
    slow_cluster,
    start_and_resume,
)
from stored import RELEASES, on_private_disks

import pushreduce
from pushreduce.algorithms import specs
from pushreduce.cli import main as dispatcher
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.simulation.plan_view import CSV_FIELDS

LINKS = {"slow": 1e4, "medium": 4e4, "fast": 1e5}
"""The bits per second of the simulated clusters in `NAME.yaml`."""
DIVIDED_AUTO = "--algorithm auto --global-batch-size 8"
MORE_RUNS = {
    "lasgd": "--num-workers 2 -- --algorithm lasgd --trace --dtype float64",
    "sgp": "--num-workers 2 -- --algorithm sgp --compression bfloat16",
    "auto": "--num-workers 2 --cluster slow.yaml -- --algorithm auto",
    **{f"auto-{link}": f"--num-workers 2 --cluster {link}.yaml -- {DIVIDED_AUTO}" for link in LINKS},
    "allreduce-2bit": "--num-workers 2 -- --algorithm allreduce --compression 2bit:hadamard",
    "lasgd-4bit": "--num-workers 2 -- --algorithm lasgd --compression 4bit",
    "sparseloco": "--num-workers 2 -- --algorithm localsgd --local-steps 2 --outer sparseloco --compression topk:0.1",
    "whitened": f"--num-workers 2 -- {WHITENED}",
    "whitened-hosts": f"--num-workers 4 --ranks-per-host 2 -- {WHITENED} --worker host",
    "offload": f"--num-workers 2 -- {WHITENED} --offload",
    "offload-low-memory": f"--num-workers 2 -- {LOW_MEMORY} --offload",
    "forecast": "--num-workers 2 -- --algorithm pipesgd --forecast",
    "scaled": "--num-workers 2 -- --algorithm localsgd --local-steps 4 --outer scaled",
}
"""The runs that are stored besides, or in place of, one of each algorithm with its defaults."""
LORA = (
    "--recipe lora --model ../base --data-dir ../chats.jsonl --lora-rank 2 --base-lr 0.04 --warmup-steps 1 "
    "--checkpoint-every-epochs 1 --algorithm allreduce --compression bfloat16"
)
RUNS_WITH_OUTPUT_KEYS = ("lasgd", "sgp")
MORE_OPTIMIZERS = {
    "allreduce-rounded": {"algorithm": "allreduce", "compression": "bfloat16"},
    "lasgd-elastic": {"algorithm": "lasgd", "elastic_beta": 0.5},
    "localsgd-slowmo": {"algorithm": "localsgd", "local_steps": 2, "outer": "slowmo"},
    "pipesgd-low-rank": {"algorithm": "pipesgd", "compression_rank": 1},
    "powersgd-feedback": {"algorithm": "powersgd", "compression_rank": 1, "residual": "feedback"},
}
"""Settings with which an algorithm keeps more state than with its defaults."""
COMPRESSED_OPTIMIZERS = {
    "auto": {"algorithm": "auto"},
    "allreduce-2bit": {"algorithm": "allreduce", "compression": "2bit"},
    "allreduce-low-rank": {"algorithm": "allreduce", "compression": "lowrank:1"},
    "lasgd-4bit": {"algorithm": "lasgd", "compression": "4bit"},
    "diloco-2bit": {"algorithm": "localsgd", "local_steps": 2, "outer": "nesterov", "compression": "2bit"},
    "pipesgd-look-ahead": {"algorithm": "pipesgd", "look_ahead": 1.0, "compression": "2bit:hadamard"},
}
FORECAST_OPTIMIZERS = {
    "forecast": {"algorithm": "pipesgd", "forecast": True},
    "forecast-3bit": {"algorithm": "pipesgd", "forecast": True, "compression": "3bit:hadamard"},
    "localsgd-scaled": {"algorithm": "localsgd", "local_steps": 2, "outer": "scaled"},
}


def main(name: str, tree: Path, skipped: list[str]) -> None:
    assert Path(pushreduce.__file__).is_relative_to(tree), "set PYTHONPATH to the release's src/"
    folder = RELEASES / name
    (folder / "programs").mkdir(parents=True, exist_ok=True)
    documents = "\n".join(path.read_text() for path in [tree / "README.md", *sorted(tree.glob("docs/*.md"))])
    record_programs(documents, folder / "programs")
    for path in [*tree.glob("examples/*.py"), *tree.glob("tests/end_to_end/trainers/programs/*.py")]:
        if not path.name.startswith(("trl_", "finetune", "small_gpt")):  # Those need a model or a text.
            (folder / "programs" / path.name).write_text(path.read_text())
    for path in tree.glob("examples/own_algorithm/*.py"):
        shutil.copy(path, folder)
    jobs = {
        "private_disks": record_private_disks,
        "stopped_jobs": record_stopped_jobs,
        "mid_epoch_jobs": record_mid_epoch_jobs,
        "unchanged_jobs": record_unchanged_jobs,
        "prepared_jobs": record_prepared_jobs,
        "ddp_jobs": record_ddp_jobs,
        "ssh_jobs": record_ssh_jobs,
    }
    assert jobs.keys() >= set(skipped), f"only these can be skipped: {list(jobs)}"
    for archive, record in jobs.items():
        if archive not in skipped:
            in_fork(record, tree, folder)
    optimizers = {each: {"algorithm": each} for each in specs()}
    record_optimizers(optimizers | MORE_OPTIMIZERS | COMPRESSED_OPTIMIZERS | FORECAST_OPTIMIZERS, folder)
    runs = {each: f"--num-workers 2 -- --algorithm {each}" for each in specs()} | MORE_RUNS
    runs = {run: options.replace(" -- ", f" -- {SMALL} ") for run, options in runs.items()}
    interface = {
        "names": documented_names(tree),
        "flags": {command: flags_of(command) for command in dispatcher.COMMANDS},
        "documented_options": documented_options(documents),
        "runs": runs,
        "output_keys": record_runs(runs, tree, folder),
        "plan_columns": list(CSV_FIELDS),
    }
    (folder / "interface.json").write_text(json.dumps(interface, indent=1) + "\n")


def record_programs(documents: str, folder: Path) -> None:
    """Stores the complete programs of the documents. Of a diff it stores the new side."""
    counts = Counter[str]()
    for name, language, text in re.findall(
        r"<!-- tested: (\w+) -->\n```(python|diff)\n(.*?)```", documents, re.DOTALL
    ):
        if "\n ...\n" in text:  # It shows only the changed lines of a program in a file.
            continue
        if "pushreduce" not in text:  # It only shows how to use another library.
            continue
        if language == "diff":
            text = "".join(f"{line[1:]}\n" for line in text.splitlines() if line[0] != "-")
        counts[name] += 1
        suffix = f"_{counts[name]}" if counts[name] > 1 else ""
        (folder / f"documented_{name}{suffix}.py").write_text(text)


def documented_options(documents: str) -> list[str]:
    """Returns the options of the documented calls of src/train.py that do not need an existing run."""
    blocks = "\n".join(re.findall(r"```bash\n(.*?)```", documents, re.DOTALL)).replace("\\\n", " ")
    calls = {
        " ".join(each.split())
        for each in re.findall(r"(?:src/train\.py|pushreduce train)( --[^#\n]*)", blocks)
    }
    return sorted(each for each in calls if not re.search("--resume|--evaluate|--help", each))


def record_runs(runs: dict[str, str], tree: Path, folder: Path) -> dict[str, Any]:
    """Stores each run after one epoch, and the model that the release itself reaches by resuming it for another."""
    keys = {}
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary)
        for link, rate in LINKS.items():
            cluster = (
                f"num_hosts: 2\nlink_bits_per_second: {rate}\nlatency_seconds: 0.001\nstep_seconds: 0.1\n"
            )
            (work / f"{link}.yaml").write_text(cluster)

        def simulate(options: str) -> None:
            in_fork(run_command, ["simulate", *options.split()], work)

        for name, options in runs.items():
            simulate(f"{options} --run-dir {name}")
            shutil.copytree(work / name, work / "resumed")
            simulate("-- --run-dir resumed --resume --no-trace --epochs 2")
            (work / "resumed" / "model.pt").rename(work / f"{name}-resumed.pt")
            shutil.rmtree(work / "resumed")
            if name in RUNS_WITH_OUTPUT_KEYS:
                keys[name] = output_keys(work / name)
            remove_machine_details(work / name, tree, keep_tensorboard=name == "lasgd")
        pack(work, tree, folder / "runs.tar.xz")
    return keys


def record_private_disks(tree: Path, folder: Path) -> None:
    """Stores a LoRA run of two real ranks with a disk each, its inputs, and the model after another epoch."""
    from transformers import AutoConfig, AutoModelForCausalLM

    def train(work: Path, options: str) -> None:
        program = on_private_disks(["python", str(tree / "src" / "train.py"), *options.split()])
        subprocess.run(["mpirun", "-np", "2", *program], cwd=work, timeout=600, check=True)

    support = runpy.run_path(str(tree / "tests" / "unit" / "support" / "tiny_pretrained.py"))
    with tempfile.TemporaryDirectory() as temporary:
        work, resumed = Path(temporary, "first"), Path(temporary, "resumed")
        base = support["save_model"](work / "base")
        smaller = AutoConfig.from_pretrained(base, hidden_size=8, head_dim=4, intermediate_size=8)
        AutoModelForCausalLM.from_config(smaller).save_pretrained(base)
        support["save_chats"](work / "chats.jsonl")
        train(work, LORA)
        shutil.copytree(work, resumed)
        train(resumed, "--resume --epochs 2")
        shutil.copy(resumed / "disk0" / "run" / "model.pt", work / "resumed.pt")
        for run in work.glob("disk*/run"):
            remove_machine_details(run, tree, keep_tensorboard=False)
        shutil.rmtree(work / "disk0" / "run" / "model")  # It names the base model's absolute path.
        pack(work, tree, folder / "private_disks.tar.xz")


def record_stopped_jobs(tree: Path, folder: Path) -> None:
    """Stores the jobs of `stopped_jobs.py`, their script, and the results that the release reaches by resuming them."""
    sys.argv = ["src/train.py"]  # Simulated runs record it as their command.
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary, "work")
        torch.save(start_and_resume(work) | {"arithmetic": probe_arithmetic()}, work / "resumed.pt")
        for run in work.glob("runs/*"):
            remove_machine_details(run, tree, keep_tensorboard=False)
        shutil.rmtree(work / "runs" / "qlora" / "model")  # It names the base model's absolute path.
        pack(work, tree, folder / "stopped_jobs.tar.xz")
    shutil.copy(PROGRAM, folder)


def record_mid_epoch_jobs(tree: Path, folder: Path) -> None:
    """Does the same for the jobs of `mid_epoch_jobs.py`."""
    sys.argv = ["src/train.py"]
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary, "work")
        torch.save(mid_epoch_jobs.start_and_resume(work), work / "resumed.pt")
        for run in work.glob("runs/*"):
            remove_machine_details(run, tree, keep_tensorboard=False)
        pack(work, tree, folder / "mid_epoch_jobs.tar.xz")
    for name in (mid_epoch_jobs.LOOP, mid_epoch_jobs.TRAINER):
        shutil.copy(mid_epoch_jobs.HERE / name, folder)


def record_unchanged_jobs(tree: Path, folder: Path) -> None:
    """Does the same for the jobs of `unchanged_jobs.py`."""
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary, "work")
        torch.save(unchanged_jobs.start_and_resume(work), work / "resumed.pt")
        pack(work, tree, folder / "unchanged_jobs.tar.xz")


def record_prepared_jobs(tree: Path, folder: Path) -> None:
    """Does the same for the jobs of `prepared_jobs.py`."""
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary, "work")
        torch.save(prepared_jobs.start_and_resume(work), work / "resumed.pt")
        pack(work, tree, folder / "prepared_jobs.tar.xz")
    shutil.copy(prepared_jobs.PROGRAM, folder)


def record_ssh_jobs(tree: Path, folder: Path) -> None:
    """Does the same for the jobs of `ssh_jobs.py`."""
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary, "work")
        torch.save(ssh_jobs.start_and_resume(work), work / "resumed.pt")
        pack(work, tree, folder / "ssh_jobs.tar.xz")


def record_ddp_jobs(tree: Path, folder: Path) -> None:
    """Stores the program of `ddp_jobs.py`, and the results that it reaches under the release."""
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary, "work")
        torch.save(ddp_jobs.run_all(work), work / "results.pt")
        pack(work, tree, folder / "ddp_jobs.tar.xz")


def in_fork(function: Callable[..., None], *arguments: Any) -> None:
    """Keeps the function's side effects out of this process, without importing torch again."""
    process = multiprocessing.get_context("fork").Process(target=function, args=arguments)
    process.start()
    process.join(900)
    process.kill()
    assert process.exitcode == 0, arguments


def pack(work: Path, tree: Path, target: Path) -> None:
    folders = (tree, Path(__file__).resolve().parents[2], sys.prefix, Path.home(), tempfile.gettempdir())
    details = [*(f"{each}/" for each in folders), f'"{socket.gethostname()}"']
    for path in work.rglob("*"):
        found = [each for each in details if path.is_file() and each.encode() in path.read_bytes()]
        assert not found, f"{path} contains {found}: extend remove_machine_details"
    with tarfile.open(target, "w:xz") as archive:
        for path in sorted(work.iterdir()):
            archive.add(path, path.name, filter=without_owner)


def run_command(words: list[str], folder: Path) -> None:
    os.chdir(folder)
    sys.argv = ["pushreduce", *words]
    dispatcher.main()


def without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return entry


def remove_machine_details(run: Path, tree: Path, *, keep_tensorboard: bool) -> None:
    """Removes paths and host names, and large files that no release reads."""
    for name in ("log.txt", "curves.png", ".lock"):
        (run / name).unlink(missing_ok=True)
    environment = run / "environment.json"
    text = environment.read_text().replace(f'"{socket.gethostname()}"', '"host"')
    environment.write_text(text.replace(f"{tree}/", ""))
    if keep_tensorboard:
        (events,) = (run / "tensorboard").iterdir()
        events.rename(events.with_name("events.out.tfevents.0.host"))
    elif (run / "tensorboard").exists():
        shutil.rmtree(run / "tensorboard")


def record_optimizers(optimizers: dict[str, dict[str, Any]], folder: Path) -> None:
    """Stores each rank's own state and the consensus state, with the models that belong to them."""
    stored = {}
    for name, options in optimizers.items():

        def run_rank(communicator: Any, options: dict[str, Any] = options) -> tuple[Any, Any]:
            model, optimizer = build(communicator, options)
            train(model, optimizer, communicator.rank)
            own = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
            with optimizer.consensus():
                return own, copy.deepcopy((model.state_dict(), optimizer.state_dict()))

        # On a fast link, auto would choose all-reduce SGD.
        cluster = slow_cluster(NUM_RANKS) if name == "auto" else SimulatedCluster(NUM_RANKS)
        own, consensus = zip(*cluster.run(run_rank), strict=True)
        stored[name] = {"options": options, "own": own, "consensus": consensus[0]}
    file = io.BytesIO()
    torch.save(stored, file)
    (folder / "optimizer_states.pt.xz").write_bytes(lzma.compress(file.getvalue()))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]).resolve(), sys.argv[3:])
