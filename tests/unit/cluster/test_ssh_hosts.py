"""The list of `run --ssh`, the ways between its hosts, and the choice of the one with the results."""

from types import SimpleNamespace

import pytest

from pushreduce.cluster.ssh.helper.ports import Reservation, probe
from pushreduce.cluster.ssh.installation import missing_package
from pushreduce.cluster.ssh.messages import Report
from pushreduce.cluster.ssh.outcome import host_with_results
from pushreduce.cluster.ssh.routes import needed_tunnels
from pushreduce.cluster.ssh.targets import parse_targets
from pushreduce.communication.interface.errors import UsageError


def test_the_list_gives_each_host_its_login_and_its_python():
    local, rented, *twins = parse_targets(
        "root@rented:22022,localhost,[::1]:1,[::1]:2", ["rented=/a=b", "/c=d"]
    )
    assert local.is_local
    assert (rented.label, rented.ssh_words, rented.python) == (
        "rented",
        ["-p", "22022", "root@rented"],
        "/a=b",
    )
    assert [(each.label, each.python) for each in twins] == [("[::1]:1", "/c=d"), ("[::1]:2", "/c=d")]


@pytest.mark.parametrize("text", ["", "a,", "a,a", "-oProxyCommand=x", "a;b", "a:0", "a -p 1"])
def test_a_wrong_list_is_refused(text):
    with pytest.raises(UsageError, match="--ssh"):
        parse_targets(text)


@pytest.mark.parametrize(("direct", "tunnels"), [("", "ba ca cb"), ("ab cb", ""), ("bc", "ba ca")])
def test_only_hosts_without_a_common_neighbour_get_a_tunnel(direct, tunnels):
    assert ["".join(each) for each in needed_tunnels("abc", direct.split())] == tunnels.split()


def test_another_machine_at_a_hosts_address_is_not_taken_for_it():
    reservation = Reservation(0, "one")
    found = probe([("127.0.0.1", reservation.port, each) for each in ("one", "two")], 60)
    reservation.release()
    assert found == {"one": "127.0.0.1"}


@pytest.mark.parametrize(
    ("other", "chosen"),
    [
        (Report("", "finished", False, 1), Report("", "training", True, 1)),
        (Report("", "training", True, 1), Report("", "finished", True, 2, is_apart=True)),
        (Report("", "finished", True, 2, is_apart=True), Report("", "finished", True, 2)),
        (Report("", "training", True, 1), Report("", "stopping", True, 2)),
    ],
)
def test_the_results_are_those_of_the_latest_host_that_reports(other, chosen):
    assert host_with_results([SimpleNamespace(report=each) for each in (other, chosen)]).report is chosen


def test_a_missing_command_is_named_with_this_machines_version():
    (target,) = parse_targets("root@rented:22022")
    host = SimpleNamespace(label="rented", target=target, facts=SimpleNamespace(python="/my env/python"))
    line = missing_package(host, "'py.test' cannot be run (no such file or command)")
    assert line.endswith(
        f"""ssh -p 22022 root@rented "'/my env/python' -m pip install pytest=={pytest.__version__}\""""
    )
