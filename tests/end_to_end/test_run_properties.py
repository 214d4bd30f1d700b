"""With any loss, metric and trainer, a script gets one machine's result, or a line that says what differs."""

import re

import pytest
import torch
from launch import python, run_command
from slow_cases import slow
from test_run import EXACT, SCRIPTS, SECONDS, finish, hosts  # noqa: F401

SCRIPT = str(SCRIPTS / "drawn_jobs.py")
INDEPENDENT_ROWS = ("mean over rows", "mean over tokens", "sum", "gradient in the loss")
NAMES_OF_DIFFERENCES = {
    "BatchNorm": "running_mean",
    "dropout": "dropout",
    "edit after a pass": "on_after_backward|on_substep_end",
}


@pytest.mark.timeout(2 * SECONDS)
@pytest.mark.parametrize("covered", ["1", slow("2")], ids=["all values", "all pairs"])
def test_a_drawn_job_gives_one_machines_result_or_names_the_difference(hosts, covered):  # noqa: F811
    script = [SCRIPT, covered]
    jobs = hosts.start_both(*EXACT, *script)
    alone = run_command(python(*script), cwd=hosts.disk("alone"), timeout_seconds=SECONDS)
    assert alone.exit_code == 0, alone.output
    output, _ = finish(jobs)
    results = (torch.load(hosts.disk(each) / "results.pt") for each in ("alone", 0, 1))
    for text, expected, *of_hosts in zip(output.split("the next job is ")[1:], *results, strict=True):
        job = expected.pop("job")
        differences = [each for each in text.splitlines() if "pushreduce: unlike on one machine" in each]
        assert "warning: the logged" not in text
        causes = [
            NAMES_OF_DIFFERENCES[job[key]] for key in ("layer", "habit") if job[key] in NAMES_OF_DIFFERENCES
        ]
        if differences:
            assert any(re.search(cause, "".join(differences)) for cause in causes), text
        for own in of_hosts:
            del own["job"]
            torch.testing.assert_close(own["weights"], of_hosts[0]["weights"], msg=text)
            if not differences:
                torch.testing.assert_close(own, expected, rtol=1e-4, atol=1e-5, msg=lambda each: text + each)  # noqa: B023
        is_split = (
            job["loss"] in INDEPENDENT_ROWS and job["metric"] != "spread" and job["layer"] != "BatchNorm"
        )
        must_idle = not is_split and job["accumulation"] == 1
        if job["habit"] != "edit after a pass":  # A hook that runs in a check may make that fail.
            assert ("only 1 of the 2 processes can do useful work" in text) == must_idle, text


@pytest.mark.slow
def test_the_habits_of_gpu_scripts(hosts):  # noqa: F811
    script = str(SCRIPTS / "habits.py")
    jobs = hosts.start_both(*EXACT, script)
    assert run_command(python(script), cwd=hosts.disk("alone"), timeout_seconds=SECONDS).exit_code == 0
    output, _ = finish(jobs)
    texts = dict(each.split("\n", 1) for each in output.split("the next trainer is ")[1:])
    own, expected = (torch.load(hosts.disk(each) / "weights.pt") for each in (1, "alone"))
    for name in ("WithOwnLoaderAndInputs", "WithOwnStep", "WithLateTerm", "InFloat16"):
        torch.testing.assert_close(own[name], expected[name], msg=name)
    assert "pushreduce: unlike" not in texts["WithOwnLoaderAndInputs"]
    assert "WithOwnStep has its own training_step" in texts["WithOwnStep"]
    assert "an overflow in float16" in texts["InFloat16"]
    assert "cannot be split" in texts["WithLateTerm"]
    assert "inexact" not in texts["WithLateTerm"]
    assert "step 10 showed to be inexact" in texts["WithHiddenTerm"]
    assert "the values in WithCounter.num_passes" in texts["WithCounter"]
    rows = ((hosts.disk(each) / "WithOwnStep").stat().st_size for each in (0, 1))
    assert sum(rows) == 30, "no micro-batch is computed twice"
