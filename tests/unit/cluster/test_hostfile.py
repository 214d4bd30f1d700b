"""Hostfiles: the syntaxes of launchers and batch systems, limits, and errors that name the line."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pushreduce.research.cluster import hostfile
from pushreduce.research.cluster.hostfile import Host
from pushreduce.research.cluster.launch import read_hosts

NAMES = st.from_regex(r"[a-z][a-z0-9-]{0,8}[a-z0-9](\.[a-z]{2,5})?", fullmatch=True)
HOSTS = st.lists(st.tuples(NAMES, st.integers(1, 64)), min_size=1, max_size=6, unique_by=lambda host: host[0])
FORMS = st.sampled_from(["{} slots={}", "{}:{}", "  {}\tslots = {}  # a comment", "# before\n\n{}:{}#after"])


@given(HOSTS, st.data())
def test_every_form_gives_the_same_hosts(hosts: list[tuple[str, int]], data: st.DataObject) -> None:
    text = "\n".join(data.draw(FORMS).format(*host) for host in hosts)
    parsed = hostfile.parse(text, "hosts")
    assert [(host.name, host.slots) for host in parsed] == hosts
    for host in parsed:
        assert host.name in text.splitlines()[host.line - 1]


@given(HOSTS)
def test_the_list_for_mpirun_reads_back(hosts: list[tuple[str, int]]) -> None:
    parsed = hostfile.parse("\n".join(f"{name}:{slots}" for name, slots in hosts), "hosts")
    again = hostfile.parse(hostfile.host_list(parsed).replace(",", "\n"), "hosts")
    assert again == parsed


@pytest.mark.parametrize(
    ("text", "line", "wrong"),
    [
        ("a slots=4\n\nb slots=none\n", 3, "'none' slots"),
        ("node01,4\nnode02,2", 1, "the number 4 in place of a host's name; write `node01:4`"),
        ("a\n4", 2, "the number 4"),
        ("a:0", 1, "'0' slots"),
        ("a:", 1, "'' slots"),
        ("# x\na slots=", 2, "'' slots"),
        ("a -3", 1, "'a -3' is not a host"),
        ("a slots=4 max_slots=2", 1, "4 slots are more than max_slots=2"),
        ("a:2 slots=4", 1, "slots is given as both '2' and '4'"),
        ("a:" + "9" * 30, 1, "slots is not valid"),
        ("a\na slots=2", 2, "named on line 1"),
        ("a:2\nA", 2, "named on line 1"),
        ("ann@a\nbob@a", 2, "another user on line 1"),
        ("ann@a user=bob", 1, "user is given as both"),
        ("a:2 ifhn=a-ib", 1, "as ifhn= asks.*HYDRA_IFACE"),
        ("a port=2222", 1, "set Port for the host"),
        ("a slot=2", 1, "'slot' is not a known key"),
        pytest.param("a[1-60000]" + " slots=2" * 2000, 1, "limit of 10000 characters", id="long line"),
        ("a[4-1]", 1, "not a rising range"),
        ("a[1-4", 1, "bracket that is not closed"),
        ("a[0-999999999999]", 1, "more than 65536 hosts"),
        ("a[1-999]b[1-999]c[1-999]", 1, "more than 65536 hosts"),
        ("a[1-40000]\na[1-40000]", 2, "more than 65536 hosts"),
        ("-oProxyCommand", 1, "is not a host"),
        ("a;b", 1, "is not a host"),
        ("$(a)", 1, "is not a host"),
        ("-l@a", 1, "not a plain user name"),
        ("a user=`b`", 1, "not a plain user name"),
        ("a:1\nb:2\na:3", 3, "named on line 1"),
        ("# only comments\n", None, "names no host"),
    ],
)
def test_errors_name_the_line(text: str, line: int | None, wrong: str) -> None:
    with pytest.raises(ValueError, match=wrong) as raised:
        hostfile.parse(text, "hosts")
    assert str(raised.value).startswith("hosts: " if line is None else f"hosts:{line}: ")
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a\na\nb\nb\nb\n", "a:2 b:3"),
        ("a\nb\nA\nb\n", "a:2 b:2"),
        ("a slots=2 max_slots=4\nb max-slots=8 Slots=3\nc MAX_SLOTS=5", "a:2 b:3 c:5"),
        ("a cpu=2\nb 3\nc : 4", "a:2 b:3 c:4"),
        ("ann@a slots=2\nb:3 user=bob\nc username=c-d\ne@f\ne@f", "ann@a:2 bob@b:3 c-d@c:1 e@f:2"),
        ("a:2 ifhn=a", "a:2"),
        ("n[08-10] slots=2", "n08:2 n09:2 n10:2"),
        ("n[9-10,007],m:3", "n9:1 n10:1 n007:1 m:3"),
        ("ann@r[1-2]n[1, 3].lan:2", "ann@r1n1.lan:2 ann@r1n3.lan:2 ann@r2n1.lan:2 ann@r2n3.lan:2"),
        ("\ufeffa:2\n\ufeffb\xa0slots=3", "a:2 b:3"),
    ],
)
def test_the_forms_of_other_programs_are_understood(text: str, expected: str) -> None:
    hosts = hostfile.parse(text, "hosts")
    assert [f"{host.login}:{host.slots}" for host in hosts] == expected.split()
    for is_open_mpi in (False, True):
        again = hostfile.parse(hostfile.for_mpirun(hosts, is_open_mpi=is_open_mpi), "hosts")
        assert [f"{host.login}:{host.slots}" for host in again] == expected.split()


def test_a_user_name_that_open_mpi_cannot_read_is_refused() -> None:
    hosts = hostfile.parse("ann.lee@a:2", "hosts")
    assert hostfile.for_mpirun(hosts, is_open_mpi=False) == "a:2 user=ann.lee\n"
    with pytest.raises(ValueError, match=r"Open MPI cannot read the user name ann\.lee"):
        hostfile.for_mpirun(hosts, is_open_mpi=True)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_a_file_from_windows_is_read(encoding: str, tmp_path: Path) -> None:
    (tmp_path / "hosts").write_bytes("a slots=2\r\n# Zürich\r\nb:3\r\n".encode(encoding))
    assert read_hosts(tmp_path / "hosts", None) == [Host("a", 2, 1), Host("b", 3, 3)]


def test_a_file_beyond_the_limit_is_refused(tmp_path: Path) -> None:
    (tmp_path / "hosts").write_text("a\n" + "#" * hostfile.MAX_BYTES)
    with pytest.raises(ValueError, match="larger than the limit of 1024 KiB"):
        read_hosts(tmp_path / "hosts", None)


def test_the_lines_of_some_hosts_keep_their_slots_and_syntax() -> None:
    lines = ["a", "b", "a # again", "", "ann@n[1-3] slots=2 max_slots=4", "c:2"]
    kept = [host for host in hostfile.parse("\n".join(lines), "hosts") if host.name not in ("b", "n2")]
    expected = ["a", "a", "ann@n1 slots=2 max_slots=4", "ann@n3 slots=2 max_slots=4", "c:2"]
    assert hostfile.lines_of(kept, lines) == expected
