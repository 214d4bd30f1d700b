"""Jobs of an unchanged `Trainer` script that `pushreduce run` stops in the middle of an epoch, on two real hosts.

`record_release.py` stops and resumes them with a release, and the tests resume them with this tree. A stored folder has
the user's files in `files/`, and each host's state in `states/CASE/HOST/`, under the name that the release gave it.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import torch
from stopped_jobs import SOURCE, reserve_port, start_command, with_warm_workers

from pushreduce.run.trainers import state_file

HERE = Path(__file__).resolve().parent
SCRIPT, SIBLING, ARGUMENTS_FILE = "unchanged_trainer.py", "unchanged_rows.py", "arguments.json"
HOSTS = ("0", "1")
HELD_STEP, NUM_STEPS = 11, 24
"""An epoch has 8 steps."""
SECONDS = 600
VARIABLES = {
    "PYTHONPATH": str(SOURCE),
    "HF_HUB_OFFLINE": "1",
    "CUDA_VISIBLE_DEVICES": "",
    "OMP_NUM_THREADS": "1",
}
ARGUMENTS = {
    "per_device_train_batch_size": 8,
    "num_train_epochs": 3,
    "learning_rate": 0.003,
    "adam_epsilon": 1e-4,  # Otherwise Adam would amplify the rounding of gradients that are almost 0.
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
    "use_cpu": True,
}


class Case(NamedTuple):
    of_run: str
    of_script: str


CASES = {
    "allreduce": Case("--algorithm allreduce", "--model base"),
    # With different rows, these results would depend on the hosts' speeds, by which they divide a batch.
    "forecast": Case("--algorithm pipesgd --setting forecast=true", "--same-rows"),
    "local-steps": Case(
        "--algorithm localsgd --setting local_steps=4 --setting outer=nesterov --setting outer_momentum=0.5",
        "--same-rows",
    ),
    "auto": Case("", "--same-rows"),
}


def script_words(case: str) -> list[str]:
    return [SCRIPT, "--arguments", ARGUMENTS_FILE, *CASES[case].of_script.split()]


def released_folder(disk: Path, case: str) -> Path:
    """Returns the folder in which 3aec090 would keep the states of a case on this machine.

    The name depends on the path of Python, so it cannot be stored. Never adapt this copy of the release's rule to
    later code, which must find the folders that users already have.
    """
    words = [sys.executable, *script_words(case)]
    seed = 0
    described = ascii([words, seed, [(disk / ARGUMENTS_FILE).read_bytes()]])
    return disk / ".pushreduce" / hashlib.sha256(described.encode()).hexdigest()[:16]


@contextmanager
def on_both_hosts(words: list[str], work: Path) -> Iterator[list[Any]]:
    """Starts `pushreduce run` with these words on both hosts, whose disks are in `work`, and yields their jobs."""
    ports = [str(reserve_port()) for _ in HOSTS]
    listed = ",".join(f"127.0.0.1:{port}" for port in ports)
    command = [sys.executable, "-m", "pushreduce", "run", "--hosts", listed, *words]
    with ExitStack() as stack:
        jobs = []
        for host, port in zip(HOSTS, ports, strict=True):
            variables = VARIABLES | {"PUSHREDUCE_SECRET": "a secret for tests", "PUSHREDUCE_PORT": port}
            job = start_command(
                command, log=work / f"{host}.log", cwd=work / host, env=with_warm_workers(variables)
            )
            jobs.append(stack.enter_context(job))
        yield jobs


def running(case: str, work: Path) -> AbstractContextManager[list[Any]]:
    return on_both_hosts([*CASES[case].of_run.split(), *script_words(case)], work)


def steps_in(output: str) -> list[int]:
    return [step for step in range(1, NUM_STEPS + 1) if f"step {step} done" in output]


def remove_path_of_python(state: Path) -> None:
    """Has the release write a state again without this machine's path, which it keeps only for its messages."""
    origin = state_file.origin_of(state)
    origin.command_facts["the path of the program"] = ascii("python")
    state_file.write(state, state_file.step_of(state), state_file.read(state), origin)


def outputs_of(jobs: list[Any], exit_code: int) -> list[str]:
    ended = [each.finish(SECONDS) for each in jobs]
    assert all(each.exit_code == exit_code for each in ended), "\n".join(each.output for each in ended)
    return [each.output for each in ended]


def wait_for(jobs: list[Any], text: str) -> None:
    for job in jobs:
        job.wait_until(lambda job=job: text in job.output, SECONDS)


def save_files(folder: Path) -> None:
    """Writes what the user copies to each host."""
    from transformers import LlamaConfig, LlamaForCausalLM

    folder.mkdir(parents=True)
    for name in (SCRIPT, SIBLING):
        shutil.copy(HERE / name, folder)
    (folder / ARGUMENTS_FILE).write_text(json.dumps(ARGUMENTS))
    config = LlamaConfig(
        vocab_size=16, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2
    )
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained(folder / "base")


def stop(stored: Path, case: str, work: Path) -> None:
    """Starts a job in `work`, sends SIGTERM to both hosts, and adds their states to `stored`."""
    holds = [work / host / f"hold{HELD_STEP}" for host in HOSTS]
    for hold in holds:
        shutil.copytree(stored / "files", hold.parent)
        hold.touch()
    with running(case, work) as jobs:
        wait_for(jobs, f"step {HELD_STEP} done")
        for job in jobs:
            job.terminate()
        wait_for(jobs, "pushreduce: stopping")
        for hold in holds:
            hold.unlink()
        outputs_of(jobs, 128 + signal.SIGTERM)
    for host in HOSTS:
        if (work / host / ".pushreduce").exists():  # A host to which `auto` gives no samples saves nothing.
            shutil.copytree(released_folder(work / host, case), stored / "states" / case / host)
    for state in stored.glob(f"states/{case}/*/*"):
        remove_path_of_python(state)


def resume(stored: Path, case: str, work: Path) -> dict[str, Any]:
    """Gives the hosts in `work` the disks that the release left, and runs the same command again.

    Returns the weights and the number of steps, on which the hosts must agree, and the steps that they have taken.
    """
    for host in HOSTS:
        shutil.copytree(stored / "files", work / host)
    for states in (stored / "states" / case).iterdir():
        shutil.copytree(states, released_folder(work / states.name, case))
    with running(case, work) as jobs:
        outputs = outputs_of(jobs, 0)
    results = []
    for host, output in zip(HOSTS, outputs, strict=True):
        taken = steps_in(output)
        assert 1 not in taken, f"the job has started afresh:\n{output}"
        assert not list((work / host).glob(".pushreduce/*/*")), "the finished job has left a state behind"
        results.append(torch.load(work / host / "result.pt") | {"taken": taken})
    torch.testing.assert_close(results[0], results[1], rtol=0, atol=0)
    return results[0]


def assert_same_result(case: str, result: dict[str, Any], expected: dict[str, Any]) -> None:
    assert result["taken"] == expected["taken"]
    assert result["steps"] == expected["steps"] == NUM_STEPS
    if case == "auto":  # Its choices depend on the times that it measures.
        return
    # A stalled host gets no rows and so makes no forecast. Its next rows then move the result by up to about 2e-5.
    tolerance = 1e-4 if case == "forecast" else 1e-5
    torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=tolerance)


def start_and_resume(stored: Path) -> dict[str, Any]:
    """Stops all jobs, keeps their files in the new folder `stored`, and returns the results of resuming them."""
    save_files(stored / "files")
    results = {}
    for case in CASES:
        with tempfile.TemporaryDirectory() as work:
            stop(stored, case, Path(work, "stopped"))
            results[case] = resume(stored, case, Path(work, "resumed"))
    return results
