"""Which hosts' files `run --ssh` fetches, with real helpers on this machine."""

import errno
import shutil
import tempfile
from pathlib import Path

import msgspec
import pytest

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.directory.entries import PARTIAL_PREFIX
from pushreduce.run.directory.ignore_file import IGNORE_FILE
from pushreduce.run.ssh import ledger
from pushreduce.run.ssh.connection import UnreachableError
from pushreduce.run.ssh.copying import Upload
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.helper import files
from pushreduce.run.ssh.host import Host, assign_folders
from pushreduce.run.ssh.messages import Report
from pushreduce.run.ssh.results import Results
from pushreduce.run.ssh.selection import Selection
from pushreduce.run.ssh.targets import parse_targets

SSH = """#!/bin/sh
[ "$1" != -G ] || exec echo hostname 127.0.0.1
while [ $# -gt 2 ]; do shift; done
HOME="$(dirname "$0")" SSH_CONNECTION="127.0.0.1 1 127.0.0.1 22" exec sh -c "exec $2"
"""


class FinishedJob:
    """A job whose first host has had rank 0. A test writes its files."""

    def __init__(self, hosts, opened, is_ddp):
        self.hosts = hosts
        self.ledger = opened
        display = Display([each.label for each in hosts])
        for host in hosts:
            host.connect()
        assign_folders([host for host in hosts if not host.target.is_local], opened.records)
        for host in hosts:
            if not host.target.is_local:
                Upload(host, Selection(), Selection().listing()).send(display)
        self.start = ledger.Start("first", "command", has_files_by_rank=is_ddp)
        opened.begin(self.start, [host.record for host in hosts])
        for host in hosts:
            host.report = Report(
                self.start.start_id, "finished", is_first=host is hosts[0], num_rounds=2, exit_code=0
            )
            Path(host.facts.folder, "agent/report.json").write_bytes(msgspec.json.encode(host.report))
        self.results = Results(hosts, opened, Selection(), display)

    def write(self, index, texts):
        host = self.hosts[index]
        for name, text in texts.items():
            path = Path("" if host.target.is_local else f"{host.facts.folder}/work", name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)


@pytest.fixture
def job_on(tmp_path, monkeypatch):
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    hosts = []

    def job_on(entries, *, is_ddp=True):
        new = [
            Host(target, opened, Path(tempfile.mkdtemp(dir=tmp_path), "ssh"))
            for target in parse_targets(entries)
        ]
        hosts.extend(new)
        return FinishedJob(new, opened, is_ddp)

    with ledger.opened() as opened:
        yield job_on
        for host in hosts:
            host.connection.close()


def texts_here():
    return {each.name: each.read_text() for each in Path().glob("*.pt*")}


def test_a_file_comes_from_rank_0_or_else_from_the_host_that_was_in_the_job_last(job_on, capfd):
    job = job_on("a,lost,c")
    job.hosts[1].report = Report(job.start.start_id, num_rounds=1)
    job.write(0, {"all.pt": "a"})
    job.write(1, {"all.pt": "lost", "rank1.pt": "lost"})
    job.write(2, {"all.pt": "c", "rank1.pt": "c"})
    assert job.results.fetch(job.start)
    versions = {"all.pt.from-c": "c", "all.pt.from-lost": "lost", "rank1.pt.from-lost": "lost"}
    assert texts_here() == {"all.pt": "a", "rank1.pt": "c", **versions}
    assert "c's own versions are in all.pt.from-c" in capfd.readouterr().err
    assert job.results.left_on_hosts == []


@pytest.mark.slow_except("a-True", "localhost-False")
@pytest.mark.parametrize("is_ddp", [True, False])
@pytest.mark.parametrize("first", ["a", "localhost"])
def test_each_content_of_a_file_comes_once_even_if_the_fetch_is_repeated(job_on, first, is_ddp):
    job = job_on(f"{first},b,c", is_ddp=is_ddp)
    job.write(0, {"equal.pt": "1", "other.pt": "0"})
    job.write(1, {"equal.pt": "1", "other.pt": "1", "rank1.pt": "1"})
    job.write(2, {"equal.pt": "1", "other.pt": "1"})
    for _ in range(2):
        job.results.fetch(job.start)
        assert texts_here() == {"equal.pt": "1", "other.pt": "0", "other.pt.from-b": "1", "rank1.pt": "1"}


def test_a_checkpoint_that_only_a_lost_host_has_begun_is_kept_from_the_trainer(job_on):
    job = job_on("a,lost", is_ddp=False)
    job.hosts[1].report = Report(job.start.start_id, num_rounds=1)
    job.write(0, {"out/checkpoint-2/model": "2"})
    job.write(1, {"out/checkpoint-2/model": "2", "out/checkpoint-4/model": "half"})
    job.results.fetch(job.start)
    assert list(Path("out").rglob("*")) == [Path("out/checkpoint-2"), Path("out/checkpoint-2/model")]
    assert Path("from-lost/working-directory/out/checkpoint-4/model").read_text() == "half"


def test_a_checkpoint_that_the_script_deletes_takes_its_other_versions_along(job_on):
    Path(IGNORE_FILE).write_text("*.from-b")
    first = job_on("a,b", is_ddp=False)
    for index in range(2):
        first.write(index, {"out/checkpoint-2/state": str(index)})
    first.results.fetch(first.start)
    second = job_on("a", is_ddp=False)
    shutil.rmtree(f"{second.hosts[0].facts.folder}/work/out")
    second.write(0, {"out/checkpoint-4/state": "0"})
    second.results.fetch(second.start)
    assert list(Path("out").iterdir()) == [Path("out/checkpoint-4")]


@pytest.mark.parametrize(("num_rounds", "is_missed"), [(1, False), (2, True)])
def test_without_ddp_an_absent_host_is_missed_only_if_it_has_worked_to_the_end(job_on, num_rounds, is_missed):
    job = job_on("a,b", is_ddp=False)
    job.hosts[1].report = Report(job.start.start_id, num_rounds=num_rounds)
    job.hosts[1].is_connected = False
    job.results.fetch(job.start)
    assert job.results.left_on_hosts == [job.hosts[1].place_of()] * is_missed


def test_new_code_is_set_aside_but_a_saved_model_keeps_its_own(job_on, capfd):
    Path("utils.py").write_text("mine")
    job = job_on("a")
    placed = ["out/model.py", "out/settings.py", "out/config.json", "work_dirs/x/cfg.py", "model.pth"]
    job.write(0, dict.fromkeys([*placed, "csv.py", "utils/__init__.py"], "result"))
    job.results.fetch(job.start)
    here = {str(path) for path in Path().rglob("*") if path.is_file() and path.parts[0] != ".pushreduce"}
    assert here == {*placed, "utils.py", "csv.py.from-a", "utils/__init__.py.from-a"}
    assert "csv.py could change what your scripts do" in capfd.readouterr().err


def test_a_cache_in_the_working_directory_is_not_missed(job_on):
    job = job_on("a")
    job.write(0, {"model/.cache/download": "", "repository/.git/HEAD": ""})
    job.results.fetch(job.start)
    assert job.results.left_on_hosts == [job.hosts[0].place_of("repository/.git/HEAD")]


def test_another_ranks_file_is_put_beside_one_that_its_host_has_never_had(job_on, capfd):
    Path(IGNORE_FILE).write_text("*.pt")
    Path("rank1.pt").write_text("old")
    job = job_on("a,b")
    job.write(1, {"rank1.pt": "new"})
    job.results.fetch(job.start)
    assert texts_here() == {"rank1.pt": "old", "rank1.pt.from-b": "new"}
    assert "b's own versions are in rank1.pt.from-b" in capfd.readouterr().err


def test_the_files_of_a_host_that_did_not_answer_come_with_the_next_start(job_on, capfd):
    job = job_on("a,b")
    job.write(0, {"rank0.pt": "a", "all.pt": "a", "equal.pt": "1", "deleted.pt": "a"})
    job.write(1, {"rank1.pt": "b", "all.pt": "b", "equal.pt": "1", "deleted.pt": "b"})
    job.hosts[1].is_connected = False
    job.results.fetch(job.start)
    assert "warning: b does not answer" in capfd.readouterr().err
    assert job.results.left_on_hosts == [f"b:{job.hosts[1].facts.folder}/work"]
    Path("rank0.pt").write_text("edited")
    Path("deleted.pt").unlink()
    job.hosts[1].is_connected = True
    with pytest.raises(UsageError, match="remaining results are here now"):
        job.results.fetch_of_earlier_starts()
    of_b = {"rank1.pt": "b", "all.pt.from-b": "b", "deleted.pt.from-b": "b"}
    assert texts_here() == {"rank0.pt": "edited", "all.pt": "a", "equal.pt": "1", **of_b}
    assert "b's version of all.pt may be older or newer, and is in all.pt.from-b" in capfd.readouterr().err
    job.results.fetch_of_earlier_starts()


def test_of_two_absent_hosts_the_one_that_was_in_the_job_last_provides_a_file(job_on, capfd):
    job = job_on("a,lost,c")
    _, lost, latest = job.hosts
    lost.report = Report(job.start.start_id, num_rounds=1)
    job.write(1, {"rank1.pt": "lost"})
    job.write(2, {"rank1.pt": "c"})
    lost.is_connected = latest.is_connected = False
    job.results.fetch(job.start)
    lost.is_connected = latest.is_connected = True
    with pytest.raises(UsageError, match="remaining results are here now"):
        job.results.fetch_of_earlier_starts()
    assert texts_here() == {"rank1.pt": "c", "rank1.pt.from-lost": "lost"}
    assert "the job's result is" not in capfd.readouterr().err


def test_a_new_job_can_start_after_rank_0_has_lost_its_disk_with_unfetched_results(job_on):
    job = job_on("wiped,b")
    job.write(1, {"all.pt": "b"})
    job.hosts[0].report = Report()
    with pytest.raises(UsageError, match="remaining results are here now"):
        job.results.fetch_of_earlier_starts()
    assert texts_here() == {"all.pt": "b"}
    Path("all.pt").unlink()
    job.results.fetch_of_earlier_starts()
    assert texts_here() == {}


def test_the_files_of_rank_0_come_once_if_its_host_was_left_out_before(job_on):
    job = job_on("a,b")
    job.write(0, {"rank0.pt": "a", "all.pt": "a"})
    job.write(1, {"rank1.pt": "b", "all.pt": "b"})
    with pytest.raises(UsageError, match="remaining results are here now"):
        Results(job.hosts[1:], job.ledger, Selection(), Display(["b"])).fetch_of_earlier_starts()
    with pytest.raises(UsageError, match="remaining results are here now"):
        job.results.fetch_of_earlier_starts()
    kept = {"rank1.pt": "b", "all.pt": "b", "all.pt.from-a": "a"}
    assert texts_here() == {"rank0.pt": "a", **kept}
    Path("rank0.pt").unlink()
    job.results.fetch_of_earlier_starts()
    assert texts_here() == kept


def test_the_files_of_an_absent_host_are_given_up_after_a_warning_and_a_start_without_it(job_on, capfd):
    job = job_on("a,b")
    first, absent = job.hosts
    job.write(1, {"rank1.pt": "b"})
    absent.is_connected = False
    job.results.fetch(job.start)
    Results([first], job.ledger, Selection(), Display(["a"])).fetch_of_earlier_starts()
    assert "on a host that is not listed" in capfd.readouterr().err
    job.ledger.begin(ledger.Start("second", "command", has_files_by_rank=True), [first.record])
    absent.is_connected = True
    job.results.fetch_of_earlier_starts()
    assert texts_here() == {}


def test_what_the_script_has_deleted_is_deleted_here_if_it_came_from_a_host_unchanged(job_on, capfd):
    Path("mine.pt").write_text("mine")
    first = job_on("a")
    first.write(0, {"out/old/model": "first", "edited.pt": "first"})
    first.results.fetch(first.start)
    Path("edited.pt").write_text("mine")
    second = job_on("a")
    shutil.rmtree(f"{second.hosts[0].facts.folder}/work")
    second.write(0, {"out/new/model": "second"})
    second.results.fetch(second.start)
    assert list(Path("out").iterdir()) == [Path("out/new")]
    assert texts_here() == {"mine.pt": "mine", "edited.pt": "mine"}
    assert "warning: a no longer has edited.pt and mine.pt, which stay here" in capfd.readouterr().err


def test_a_host_that_loses_its_disk_before_the_fetch_deletes_nothing_here(job_on):
    first = job_on("a")
    first.write(0, {"model.pt": "first"})
    first.results.fetch(first.start)
    second = job_on("a")
    folder = Path(second.hosts[0].facts.folder)
    shutil.rmtree(folder / "work")
    (folder / "agent/report.json").unlink()
    with pytest.raises(UsageError, match="a has lost the job's folder"):
        second.results.fetch(second.start)
    assert texts_here() == {"model.pt": "first"}


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), SystemExit(130)])
def test_a_fetch_that_ends_early_says_where_the_results_are(job_on, monkeypatch, capfd, error):
    def fail(*_):
        raise error

    job = job_on("a")
    job.write(0, {"model.pt": "trained"})
    with monkeypatch.context() as patch:
        patch.setattr(files, "receive", fail)
        with pytest.raises((UsageError, SystemExit)) as raised:
            job.results.fetch(job.start)
    line = f"{raised.value}{capfd.readouterr().err}"
    assert f"in a:{job.hosts[0].facts.folder}/work" in line
    assert "the same command fetches the rest" in line
    Path(f"{PARTIAL_PREFIX}123").touch()
    job.hosts[0].connect()
    with pytest.raises(UsageError, match="remaining results are here now"):
        job.results.fetch_of_earlier_starts()
    assert sorted(path.name for path in Path().iterdir()) == [".pushreduce", "model.pt"]


@pytest.mark.slow
def test_hosts_that_share_a_name_and_a_home_find_their_folders_under_new_addresses(job_on):
    before = {host.facts.folder for host in job_on("pod:1,pod:2").hosts}
    assert len(before) == 2
    for entries in ("pod:3,pod:1", "root@other,pod:4"):
        assert {host.facts.folder for host in job_on(entries).hosts} == before


def test_empty_folders_and_links_to_folders_come_and_stay_links_on_the_next_host(job_on):
    Path("out/1").mkdir(parents=True)
    Path("out/1/model").write_text("1")
    Path("out/latest").symlink_to("1")
    Path("private").mkdir()
    Path(IGNORE_FILE).write_text("private/")
    job = job_on("a")
    job.hosts[0].record.prepared_ns = 0  # The times of files lag behind the clock.
    work = Path(job.hosts[0].facts.folder, "work")
    job.write(0, {"out/2/model": "2"})
    (work / "out/latest").unlink()
    for name, target in {
        "out/latest": work / "out/2",
        "json": "out/2",
        "best": "private",
        "away": "/",
    }.items():
        (work / name).symlink_to(target)
    (work / "out/samples").mkdir()
    job.results.fetch(job.start)
    assert Path("out/latest").readlink() == Path("2")
    assert sorted(job.results.left_on_hosts) == [f"a:{work}/best", f"a:{work}/json"]
    assert Path("out/samples").is_dir()
    assert not any(Path(name).is_symlink() for name in ("json", "best", "away"))
    assert Path(job_on("b").hosts[0].facts.folder, "work/out/latest").readlink() == Path("2")


def test_a_killed_connection_leaves_no_request_for_the_garbage_collector(job_on):
    (host,) = job_on("a").hosts
    host.connection._process.kill()
    host.connection._process.wait(60)
    for _ in range(2):
        with pytest.raises(UnreachableError):
            host.connection.ask("time_ns")
    assert host.connection._process.stdin.closed
    host.connect()
