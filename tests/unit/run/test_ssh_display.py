"""The states of the hosts that `run --ssh` writes to a log."""

import pytest

from pushreduce.run.ssh.display import STARTING, WAITING_FOR_OTHERS, Display


@pytest.mark.parametrize(
    ("labels", "expected"),
    [
        (["a"], ["starting the script"]),
        (["a", "b"], ["waiting for the others", "starting the script", "waiting for the others"]),
    ],
)
def test_only_one_of_several_hosts_waits_for_the_others(labels, expected, capfd):
    display = Display(labels)
    for state in (WAITING_FOR_OTHERS, STARTING, WAITING_FOR_OTHERS):
        display.show_state("a", state)
    assert capfd.readouterr().err.splitlines() == [f"pushreduce: a: {state}" for state in expected]
