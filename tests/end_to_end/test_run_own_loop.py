"""A loop with `DividedStep` gives one machine's result under any launcher, and survives a lost host under `run`."""

import re
import shutil

import pytest
import torch
from launch import launched, python, run_command
from test_run import SCRIPTS, SECONDS, await_text, finish, hosts, warnings_in  # noqa: F401

LOOP = str(SCRIPTS / "own_loop.py")
WITHOUT_EPOCHS = """
import os
import torch
import pushreduce

def train(is_divided):
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 3)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    step = pushreduce.DividedStep(model, optimizer) if is_divided else None
    loss_of = lambda rows: model(rows).square().mean()
    # The last step starts an exchange of speeds and a comparison of weights, which are in flight at the exit.
    for batch in torch.arange(5 * 6 * 8.0).view(5, 6, 8).sin():
        optimizer.zero_grad()
        step.backward(batch, loss_of) if is_divided else loss_of(batch).backward()
        optimizer.step()
    return model.state_dict()

torch.testing.assert_close(train(True), train(False))
os.write(1, f"rank {pushreduce.rank()} of {pushreduce.size()} has one machine's weights\\n".encode())
"""


def assert_as_alone(hosts, words, checked_hosts=(0, 1), tolerance=1e-5):  # noqa: F811
    """Compares the weights, and the dictionary in which the loop counts its steps and adds up each epoch's losses."""
    done = run_command(python(*words), cwd=hosts.disk("alone"), timeout_seconds=SECONDS)
    assert done.exit_code == 0, done.output
    alone = torch.load(hosts.disk("alone") / "result.pt")
    for host in checked_hosts:
        torch.testing.assert_close(torch.load(hosts.disk(host) / "result.pt"), alone, atol=tolerance, rtol=0)


def resumed_steps_in(output):
    return [int(step) for step in re.findall(r"resuming after step (\d+)", output)]


def test_a_loop_ends_with_one_machines_weights(hosts):  # noqa: F811
    assert not warnings_in(*finish(hosts.start_both(LOOP)))
    assert_as_alone(hosts, [LOOP])
    assert [each.name for each in hosts.disk(0).iterdir()] == ["result.pt"]


def test_a_loop_survives_a_host_that_is_killed_in_the_middle_of_an_epoch(hosts):  # noqa: F811
    (hosts.disk(0) / "hold10").touch()
    first, second = hosts.start_both(LOOP)
    await_text(first, "step 10 done")
    first.kill()
    (output,) = finish([second])
    assert resumed_steps_in(output) in ([9], [10])
    assert_as_alone(hosts, [LOOP], checked_hosts=[1])


@pytest.mark.slow_except("10")
@pytest.mark.parametrize("last_step", [10, 14], ids=str)
def test_the_same_command_resumes_a_loop_after_sigterm(hosts, last_step):  # noqa: F811
    """Step 14 ends an epoch."""
    holds = [hosts.disk(host) / f"hold{last_step}" for host in range(2)]
    for hold in holds:
        hold.touch()
    jobs = hosts.start_both(LOOP)
    for job in jobs:
        await_text(job, f"step {last_step} done")
    for job in jobs:
        job.terminate()
    for job in jobs:
        await_text(job, "pushreduce: stopping")
    for hold in holds:
        hold.unlink()
    finish(jobs, 143)
    for output in finish(hosts.start_both(LOOP)):
        assert resumed_steps_in(output) == [last_step]
        assert f"step {last_step} done" not in output
    assert_as_alone(hosts, [LOOP])


@pytest.mark.slow
def test_a_late_host_joins_a_loop(hosts):  # noqa: F811
    (hosts.disk(1) / "hold4").touch()
    (hold := hosts.disk(0) / "hold12").touch()
    first, lost = hosts.start_both(LOOP)
    await_text(lost, "step 4 done")
    lost.kill()
    await_text(first, "step 12 done")
    shutil.rmtree(hosts.disk(1))  # The host that arrives has no state.
    late = hosts.start(1, LOOP)
    await_text(first, "is ready to join")
    hold.unlink()
    _, output = finish([first, late])
    assert resumed_steps_in(output) == [12]
    assert_as_alone(hosts, [LOOP])


@pytest.mark.slow
def test_a_loop_with_a_forecast_survives_a_lost_host(hosts):  # noqa: F811
    (hosts.disk(0) / "hold10").touch()
    first, second = hosts.start_both(LOOP, "same-rows", "forecast")
    await_text(first, "step 10 done")
    first.kill()
    (output,) = finish([second])
    assert resumed_steps_in(output) in ([8], [9], [10])
    assert_as_alone(hosts, [LOOP, "same-rows"], checked_hosts=[1], tolerance=1e-4)


@pytest.mark.parametrize("launcher", ["torchrun", "mpirun"])
def test_a_loop_without_epochs_exits_cleanly_under_another_launcher(launcher, tmp_path):
    (tmp_path / "loop.py").write_text(WITHOUT_EPOCHS)
    done = run_command(launched(2, python("loop.py"), launcher), cwd=tmp_path)
    assert done.exit_code == 0, done.output
    assert done.output.count("of 2 has one machine's weights") == 2
    assert not re.search("(?i)error|warning|traceback", done.output), done.output
