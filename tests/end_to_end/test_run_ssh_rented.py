"""`pushreduce run --ssh` on hosts that change their ports, lose their disks and are deleted after the last line."""

import json
import os
import pty
import random
import re
import shutil
import signal
import subprocess
import sys

import pytest
from test_run import SCRIPTS, SECONDS, await_text, finish
from test_run_ssh import WITH_LEASE, terminal

__all__ = ["terminal"]
NUM_STEPS = 5
SCRIPT = ["counted_steps.py", "--steps", str(NUM_STEPS), "--config", "config.yaml"]


@pytest.fixture
def laptop(terminal):
    shutil.copy(SCRIPTS / "counted_steps.py", terminal.work)
    (terminal.work / "out").mkdir()
    texts = {"config.yaml": "rate: 1", "data": "first", ".pushreduceignore": "out/"}
    for name, text in texts.items():
        (terminal.work / name).write_text(text)
    return terminal


def wipe(laptop, host):
    for process in laptop.processes_on(host):
        process.kill()
    shutil.rmtree(laptop.folder / host / ".pushreduce-jobs", ignore_errors=True)


def train_until(laptop, hosts, limit, number=signal.SIGINT):
    """Runs the job up to a step, ends the terminal with a signal unless that is the last, and returns the output."""
    (laptop.work / "limit").write_text(str(limit))
    if limit == NUM_STEPS:
        return laptop.run(hosts, *SCRIPT)
    job = laptop.start(hosts, *SCRIPT)
    await_text(job, "has reached the limit")
    for entry in hosts.split(","):
        await_text(job, f"{entry.partition(':')[0]}: running the script")
    os.killpg(job.pid, number)
    return finish([job], -number if number == signal.SIGKILL else 128 + number)[0]


def first_step_in(output):
    return int(re.search(r"begins after (\d+) steps", output)[1])


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 2, 5])
def test_drawn_stops_ports_wiped_hosts_and_edits_lose_no_step(laptop, seed):
    generator = random.Random(seed)
    model = []
    num_steps_here = 0
    holders = set()  # These hosts have steps that a killed terminal has not fetched.
    for limit in range(1, NUM_STEPS + 1):
        names = generator.choice([["a"], ["b"], ["a", "b"], ["b", "a"], ["localhost", "b"]])
        if generator.random() < 0.3 and "localhost" not in holders:
            laptop.work = laptop.work.rename(laptop.work.with_name(f"renamed {limit}"))
        for host in generator.sample("ab", generator.choice([0, 1, 2])):
            wipe(laptop, host)
            holders.discard(host)
        data = generator.choice(["first", "second", "third"])
        (laptop.work / "data").write_text(data)
        entries = [
            name if name == "localhost" else f"{name}:{generator.randrange(1, 9999)}" for name in names
        ]
        is_killed = limit < NUM_STEPS and generator.random() < 0.3 and "localhost" not in names
        output = train_until(laptop, ",".join(entries), limit, signal.SIGKILL if is_killed else signal.SIGINT)

        first_step = first_step_in(output)
        assert first_step >= num_steps_here, output
        if first_step < len(model):
            assert not holders & set(names), output
            assert "warning: the last start may have results and later steps in " in output
        model = model[:first_step] + [data] * (limit - first_step)
        holders = set(names) if is_killed else set()
        num_steps_here = first_step if is_killed else limit
        if not is_killed:
            assert "only there" not in output.splitlines()[-1]
    assert json.loads((laptop.work / "out/model").read_text()) == model
    assert os.listdir(laptop.work / ".pushreduce") == ["ssh"]


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["a,b", "localhost,b"])
def test_a_stopped_job_starts_afresh_only_with_a_reason(laptop, hosts):
    train_until(laptop, hosts, 2)
    (state_folder,) = (path.parent for path in laptop.work.glob(".pushreduce/*/model"))
    (laptop.work / "config.yaml").write_text("rate: 2")
    output = train_until(laptop, hosts, 1)
    assert (
        "starts afresh and does not resume the stopped one, because a configuration file has changed"
        in output
    )
    (laptop.work / "config.yaml").write_text("rate: 1")
    assert first_step_in(train_until(laptop, hosts, 3)) == 2
    shutil.rmtree(state_folder)
    output = train_until(laptop, "b,a", 1)
    assert f"starts afresh, because .pushreduce/{state_folder.name} has been deleted" in output
    assert first_step_in(output) == 0


def test_a_copy_of_the_directory_resumes_in_folders_of_its_own(laptop):
    train_until(laptop, "a", 2)
    laptop.work = shutil.copytree(laptop.work, laptop.folder / "copy")
    assert first_step_in(train_until(laptop, "a", NUM_STEPS)) == 2
    assert len(list(laptop.folder.glob("a/.pushreduce-jobs/*"))) == 2


@pytest.mark.slow
def test_a_scripts_own_checkpoints_reach_new_hosts_even_if_they_are_ignored(laptop):
    (laptop.work / "out/private").write_text("")
    text = (laptop.work / "counted_steps.py").read_text()
    (laptop.work / "counted_steps.py").write_text(text.replace("agent.assignment.folder", '"out/last"'))
    train_until(laptop, "a", 2)
    assert first_step_in(train_until(laptop, "b", NUM_STEPS)) == 2
    assert not (laptop.copy_on("b") / "out/private").exists()
    shutil.rmtree(laptop.work / "out/last")
    train_until(laptop, "localhost", 2)
    wipe(laptop, "b")
    assert "warning: the copy for b leaves out out/" in train_until(laptop, "b", NUM_STEPS)


@pytest.mark.slow
def test_a_file_outside_the_directory_is_fetched_after_its_host_was_killed(terminal):
    terminal.hold.touch()
    save = "num_saves or Path.home().joinpath('model').write_text('early')"
    job = terminal.start(*terminal.held(), "--on-rank-1", save)
    model = terminal.folder / "b/model"
    job.wait_until(lambda: model.exists() and model.read_text() == "early", SECONDS)
    for process in terminal.processes_on("b"):
        process.kill()
    job.wait_until(lambda: job.output.count("working with 2") > 1, SECONDS)
    terminal.hold.unlink()
    finish([job])
    assert (terminal.work / f"from-b{terminal.folder}/b/model").read_text() == "early"


@pytest.mark.slow
def test_a_result_that_stays_on_a_host_is_in_the_last_line_and_in_the_exit_code(terminal):
    statement = "Path('predictions1').touch(); Path('.env').touch()"
    output = terminal.run("localhost,b", "script.py", "--on-rank-1", statement, exit_code=3)
    assert (terminal.work / "predictions1").exists()
    assert output.splitlines()[-1].endswith(f"copy what is only there: b:{terminal.copy_on('b')}/.env")


@pytest.mark.slow
@pytest.mark.parametrize("answer", ["y", ""])
def test_a_terminal_asks_once_before_credentials_leave(terminal, answer):
    (terminal.work / "kaggle.json").write_text("{}")
    command = [sys.executable, "-c", WITH_LEASE.format(60), "run", "--ssh"]
    path = f"{terminal.folder}:{os.path.dirname(sys.executable)}:{os.defpath}"
    for host, typed in {"a": f"ja\n{answer}\n", "b": ""}.items():
        keyboard, device = pty.openpty()
        os.write(keyboard, typed.encode())
        subprocess.run(
            ["setsid", "--ctty", "--wait", *command, host, "script.py"],
            cwd=terminal.work,
            env={**os.environ, "PATH": path},
            stdin=device,
            stdout=subprocess.DEVNULL,
            stderr=device,
            timeout=SECONDS,
            check=True,
        )
        assert (b"[y/N]" in os.read(keyboard, 1 << 16)) == (host == "a")
        assert (terminal.copy_on(host) / "kaggle.json").exists() == (answer == "y")
        os.close(device)
        os.close(keyboard)


@pytest.mark.slow
def test_an_edited_configuration_is_named_even_if_the_last_start_has_failed(laptop):
    train_until(laptop, "a", 2)
    (laptop.work / "limit").write_text("no number")
    finish([laptop.start("a", *SCRIPT)], 1)
    (laptop.work / "config.yaml").write_text("rate: 2")
    assert "because a configuration file has changed" in train_until(laptop, "a", 1)
