"""Under `--ddp`, a file that the hosts do not share is named, and a signal reaches the script as under torchrun."""

import os
import re
import signal

import pytest
import torch
from safetensors.torch import save_file
from slow_cases import slow
from test_run import EXACT, SCRIPTS, SECONDS, await_text, finish, hosts, warnings_in  # noqa: F401
from test_run_ddp import FORECAST

SCRIPT = str(SCRIPTS / "disks_and_signals.py")
NAMED_IN_ERROR = (
    r"the error on (.+) names {}, which (?!\1 has).+ has and \1 lacks, because each host has its own disk"
)
GROUPS = pytest.mark.parametrize("options", [slow(FORECAST), ["--trusted-network"]], ids=["own", "gloo"])


@pytest.mark.parametrize(
    ("habit", "exit_code", "line"),
    [
        ("loads_best", 1, NAMED_IN_ERROR.format("best.pt")),
        slow("catches_error", 1, NAMED_IN_ERROR.format("best.pt")),
        slow("reads_first", 1, NAMED_IN_ERROR.format("my weights.safetensors")),
        slow("writes_into_folder", 1, NAMED_IN_ERROR.format("best.parts")),
        slow("loads_best_if_there", 0, r".+ has loaded best.pt, which .+ lacks"),
        slow("waits_if_there", 2, r".+ has saved best.pt, which .+ lacks"),
    ],
)
def test_a_file_that_only_the_first_host_has_is_named(hosts, habit, exit_code, line):  # noqa: F811
    save_file({}, hosts.disk(0) / "my weights.safetensors")
    for host in range(2):
        (hosts.disk(host) / ".pushreduceignore").write_text("best.*")
    for output in finish(hosts.start_both("--ddp", SCRIPT, habit), exit_code):
        assert re.search(f"pushreduce: {line}", output), output
        assert "if rank == 0" not in output


@pytest.mark.slow
def test_weights_to_resume_from_are_compared_before_the_first_step(hosts):  # noqa: F811
    def outputs_with(snapshots, *options, exit_code=0):
        for host, seed in enumerate(snapshots):
            torch.manual_seed(seed)
            torch.save(torch.nn.Linear(4, 1).state_dict(), hosts.disk(host) / "snapshot.pt")
        return finish(hosts.start_both("--ddp", *options, SCRIPT, "usual"), exit_code)

    assert not warnings_in(*outputs_with([1]))  # DDP's constructor sends rank 0's weights.
    for output in outputs_with([1, 2], exit_code=2):
        assert "different weights under the name snapshot.pt" in output
        assert "step 0 done" not in output
    assert not warnings_in(*outputs_with([1, 2], "--allow-differences"))
    assert not warnings_in(*outputs_with([1, 1]))


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["loads_late", "loads_last", "has_no_wrapper", "loads_own"])
def test_different_weights_from_before_the_job_end_it_whenever_they_are_loaded(hosts, habit):  # noqa: F811
    for host in range(2):
        torch.save({"a.weight": torch.tensor(host)}, hosts.disk(host) / "teacher.pt")
    is_refused = habit != "loads_own"
    for output in finish(hosts.start_both("--ddp", SCRIPT, habit), 2 if is_refused else 0):
        assert ("different weights under the name teacher.pt" in output) == is_refused, output
        assert is_refused or not warnings_in(output)


@GROUPS
def test_ranks_can_agree_to_save_after_a_signal_to_one_host(hosts, options, tmp_path):  # noqa: F811
    """The second host's rank ends while Python finalises the first's, which no thread inside gloo would survive."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    first, second = hosts.start_both("--ddp", *options, SCRIPT, "agrees_to_stop", str(pipe))
    await_text(second, "step 10 done")
    os.kill(second.pid, signal.SIGTERM)
    outputs = [*finish([first], 2), *finish([second], 143)]
    assert "has stopped its script" in outputs[0]
    assert "Traceback" not in "".join(outputs)
    assert "terminate called" not in "".join(outputs)
    assert all((hosts.disk(host) / "last.pt").exists() for host in range(2))


@pytest.mark.slow
@GROUPS
def test_ctrl_c_raises_keyboard_interrupt_in_the_script(hosts, options):  # noqa: F811
    first, second = hosts.start_both("--ddp", *options, SCRIPT, "saves_at_ctrl_c")
    await_text(first, "step 10 done")
    os.kill(first.pid, signal.SIGINT)
    assert "KeyboardInterrupt" in finish([first], 130)[0]
    assert "Traceback" not in finish([second], 2)[0]
    assert (hosts.disk(0) / "last.pt").read_bytes() == (hosts.disk(1) / "last.pt").read_bytes()


@pytest.mark.slow
def test_a_survivor_without_a_checkpoint_says_that_it_starts_from_the_beginning(hosts):  # noqa: F811
    first, second = hosts.start_both("--ddp", "--script-resumes", SCRIPT, "trains_until_alone")
    await_text(first, "step 10 done")
    os.kill(first.pid, signal.SIGTERM)
    finish([first], 143)
    (output,) = finish([second])
    assert "warning: after its restart, the script has loaded no checkpoint with torch.load" in output


@pytest.mark.slow
def test_a_signal_to_a_host_that_is_done_leaves_the_result_to_the_first(hosts):  # noqa: F811
    first, second = hosts.start_both("--ddp", *EXACT, SCRIPT, "saves_late")
    await_text(second, "Ending()")
    os.kill(second.pid, signal.SIGTERM)
    second.finish(SECONDS)
    (hosts.disk(0) / "go").touch()
    finish([first])
