"""The list of `run --ssh`, the ways between its hosts, and the choice of the one with the results."""

import json
from types import SimpleNamespace

import pytest

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.ssh.helper.ports import Reservation, probe
from pushreduce.run.ssh.installation import missing_package
from pushreduce.run.ssh.messages import Report
from pushreduce.run.ssh.outcome import host_with_results
from pushreduce.run.ssh.routes import Routes, needed_tunnels
from pushreduce.run.ssh.targets import parse_targets, warning_about_variable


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


def test_a_variable_for_one_host_precedes_that_for_all(monkeypatch):
    monkeypatch.setenv("OWN", "here")
    values = ["lab=X=1", "X=2", "me@pod:1=OWN", "localhost=Y=a=b", "OPTIONS=KEY=1", "lab=3"]
    local, lab, first, second = parse_targets("localhost,lab,me@pod:1,me@pod:2", variables=values)
    assert second.variables == {"X": "2", "OPTIONS": "KEY=1", "lab": "3"}
    assert lab.variables == second.variables | {"X": "1"}
    assert first.variables == second.variables | {"OWN": "here"}
    assert local.variables == second.variables | {"Y": "a=b"}


def test_a_variable_for_a_mistyped_host_gets_a_warning():
    targets = parse_targets("lab")
    warning = warning_about_variable("lba=HF_TOKEN=secret", targets)
    assert "sets the variable lba on all hosts" in warning
    assert "secret" not in warning
    assert not warning_about_variable("lab=HF_TOKEN=secret", targets)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"variables": ["lab=NOT_SET_HERE"]}, "export it first"),
        ({"variables": ["A B=secret"]}, "takes one"),
        ({"ports": ["40123"]}, "HOST=PORT"),
        ({"ports": ["lab=65536"]}, "HOST=PORT"),
        ({"ports": ["localhost=40123"]}, "not reached by ssh"),
    ],
)
def test_a_wrong_variable_or_port_is_refused(options, cause):
    with pytest.raises(UsageError, match=cause) as raised:
        parse_targets("localhost,lab", **options)
    assert "secret" not in str(raised.value)


def test_the_token_of_a_login_to_hugging_face_can_be_passed_on(tmp_path, monkeypatch):
    monkeypatch.delenv("HF_TOKEN", raising=False)
    monkeypatch.delenv("HF_TOKEN_PATH", raising=False)
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    with pytest.raises(UsageError, match="hf auth login"):
        parse_targets("lab", variables=["HF_TOKEN"])
    (tmp_path / "token").write_text("hf_x\n")
    assert parse_targets("lab", variables=["HF_TOKEN"])[0].variables == {"HF_TOKEN": "hf_x"}
    assert parse_targets("lab")[0].variables == {}


class Pod:
    """A host and its connection. The provider maps port 29600 of the host named first to 40123."""

    def __init__(self, target, own_port):
        self.target = target
        self.label = target.label
        self.facts = SimpleNamespace(own_ip="container")
        self.connection = self
        self.tunnel_entry = "socket"
        self.own_port = own_port

    def host_name(self):
        return self.label

    def ask(self, request, *arguments):
        if request == "reserve_port":
            return self.own_port
        open_ports = [("127.0.0.1", 1), *([("first", 40123)] if self.own_port == 29600 else [])]
        return {token: name for name, port, token in arguments[0] if (name, port) in open_ports}

    def forward_to_host(self, port):
        pass

    def forward_from_host(self, destination):
        return 1


def test_a_host_is_called_at_its_outside_port_and_listens_on_its_own():
    first, second = (Pod(target, 29600) for target in parse_targets("first,second", ports=["first=40123"]))
    routes = Routes([first, second])
    assert routes.calls_of(second) == [("first", 40123)]
    assert routes.place_of(first).address == ("::", 29600)
    assert not routes.warning()


@pytest.mark.parametrize(
    ("ports", "own_port", "advice"),
    [
        ([], 29600, "`--port first=40123`"),
        (["first=40124"], 29600, "no host reaches first at first:40124"),
        (["first=40123"], 50000, "another program has port 29600 on first"),
    ],
)
def test_a_detour_is_named_with_its_remedy(ports, own_port, advice):
    routes = Routes([Pod(target, own_port) for target in parse_targets("first,second", ports=ports)])
    assert advice in routes.warning()


@pytest.mark.slow_except("origin1-*")
@pytest.mark.parametrize(
    ("origin", "folder", "advice"),
    [
        ({"url": "file:///job", "dir_info": {"editable": True}}, "job/src", "`--env lab=PYTHONPATH=src`"),
        ({"url": "file:///ferry", "dir_info": {}}, "job/env/site-packages", "from file:///ferry and not"),
        ({"url": "https://example.org/ferry", "vcs_info": {}}, "site", "from https://example.org/ferry"),
        (None, "site", "site and not from an index"),
    ],
)
def test_a_package_from_no_index_is_not_advised_by_name(tmp_path, monkeypatch, origin, folder, advice):
    (tmp_path / "job").mkdir()
    (tmp_path / folder / "ferry").mkdir(parents=True)
    (tmp_path / folder / "ferry/__init__.py").touch()
    (info := tmp_path / folder / "ferry-1.dist-info").mkdir()
    (info / "METADATA").write_text("Name: ferry\nVersion: 1\n")
    (info / "top_level.txt").write_text("ferry\n")
    if origin:
        (info / "INSTALLER").write_text("pip\n")
        (info / "direct_url.json").write_text(json.dumps(origin))
    monkeypatch.syspath_prepend(tmp_path / folder)
    monkeypatch.chdir(tmp_path / "job")
    line = missing_package(SimpleNamespace(label="lab"), "No module named 'ferry'")
    assert advice in line
    assert "pip install" not in line
