"""The directory that the hosts of `--ddp` share. The reference is one disk. `sharing_hosts` stands for the ranks."""

# ruff: noqa: F811

import mmap
import os
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from importlib.util import cache_from_source
from pathlib import Path
from types import SimpleNamespace

import pytest
from sharing_hosts import LARGE, OTHER, put, start, tree_of, wait_until  # noqa: F401
from slow_cases import slow

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.sharing import record
from pushreduce.run.sharing.messages import Applied, Change, Changes, Chunk, Commit, Pull

IMPATIENT = """
from pushreduce.run.sharing import exchange, inbox
exchange._QUIET_SECONDS = inbox._SECONDS_FOR_RANKS = 0.2
"""
WITH_DISK = """
import shutil
usage = shutil.disk_usage(".")
shutil.disk_usage = lambda _: usage._replace({})
"""


def test_a_call_after_which_nothing_has_changed_sends_nothing_and_asks_no_agent(start, tmp_path):
    put(tmp_path / "a", {"data/sample": b"1"})
    group = start()
    a, b = group
    a.write("out/model")
    group.barrier()
    wait_until(lambda: a.gate.is_open() and b.gate.is_open())
    group.sent.clear()
    (a / "data/sample").read_bytes()
    assert a.gate.is_open()
    open(a / "data/sample", "r+").close()
    group.barrier()
    assert not group.sent
    assert b.tree() == {"out": None, "out/model": b"text"}


def test_content_that_a_host_has_does_not_travel_again(start, tmp_path):
    for name in "ab":
        put(tmp_path / name, {"old/model": OTHER})
    group = start()
    a, b = group
    a.write("tmp/last.pt", LARGE)
    a.write("tmp/best.pt", LARGE)
    group.barrier()
    os.rename(a / "tmp", a / "checkpoint")
    os.rename(a / "old", a / "older")
    os.link(a / "checkpoint/last.pt", a / "linked.pt")
    group.barrier()
    for step in range(20):
        with open(a / "checkpoint/best.pt", "a") as log:
            print(step, file=log)
        group.barrier()
    assert b.tree() == a.tree()
    assert len(LARGE) < group.bytes_sent() < 1.02 * len(LARGE)
    assert os.stat(b / "older/model").st_mtime_ns == os.stat(a / "older/model").st_mtime_ns


@pytest.mark.slow
def test_each_host_sends_a_large_file_at_most_once(start, tmp_path):
    put(tmp_path / "c", {".pushreduceignore": b"not for c"})
    group = start("abc")
    a, b, _ = group
    b.write("model", 5 * LARGE)
    group.barrier()
    chunks = [(sender, len(message.data)) for sender, message in group.sent if isinstance(message, Chunk)]
    assert [sum(size for sender, size in chunks if sender == host) for host in range(3)] == [0, 5e6, 5e6]
    b.write("not for c", 5 * OTHER)
    group.barrier()
    assert a.tree() == b.tree()


def test_a_checkpoint_arrives_without_any_call(start):
    group = start(set_up=IMPATIENT)
    a, b = group
    group.barrier()
    a.write("last.pt", LARGE)
    wait_until(lambda: (b / "last.pt").exists())
    assert b.tree() == a.tree()


def test_a_slower_hosts_log_does_not_begin_with_the_faster_ones(start):
    group = start()
    a, b = group
    a.write("log", "a")
    faster = threading.Thread(target=a.pass_gate)
    faster.start()
    wait_until(lambda: any(isinstance(message, Commit) for _, message in group.sent))
    with open(b / "log", "a") as log:
        log.write("b")
    b.pass_gate()
    faster.join()
    assert [(host / "log").read_text() for host in group] == ["a", "b"]


def test_earlier_files_are_set_aside_and_the_jobs_own_are_not(start, tmp_path):
    put(tmp_path / "a", {"cache/x": b"a", "equal": b"same"})
    put(tmp_path / "b", {"classes.json": b"old", "cache/only here": b"b", "equal": b"same"})
    group = start()
    a, b = group
    (b / "classes.json").chmod(0o600)
    shutil.rmtree(a / "cache")
    a.write("equal", "same")
    for version in "12":
        a.write("classes.json", version)
        group.barrier()
    assert b.tree() == a.tree()
    assert b.aside() == {"classes.json": b"old", "cache/only here": b"b"}
    (line,) = b.lines
    assert ".pushreduce/set-aside/" in line


def test_the_oldest_files_that_are_set_aside_make_room_and_this_jobs_are_never_lost(start, tmp_path):
    put(tmp_path / "b", {"one": LARGE, "two": LARGE, ".pushreduce/set-aside/2020/old": LARGE})
    group = start(set_up=WITH_DISK.format("total=7_500_000"))
    a, b = group
    a.write("one")
    group.barrier()
    assert b.aside() == {"one": LARGE}
    a.write("two")
    group.barrier()
    assert (b.aside(), b.tree()) == ({"one": LARGE, "two": LARGE}, a.tree())


def test_what_stays_on_its_host(start, tmp_path):
    put(tmp_path / "a", {".pushreduceignore": b"samples/\n", ".venv/pyvenv.cfg": b""})
    group = start()
    a, b = group
    for name in (
        "samples/1.png",
        ".env",
        "kaggle.json",
        "out/stored_tokens",
        ".venv/lib/x",
        "out/__pycache__/x",
        ".git/HEAD",
        "out/x",
    ):
        a.write(name)
    (a / "out/latest").symlink_to(a / "out/x")
    (a / "out/away").symlink_to(tmp_path)
    os.mkfifo(a / "pipe")
    group.barrier()
    assert b.tree() == {"out": None, "out/x": b"text", "out/latest": Path("x")}
    wait_until(
        lambda: "out/stored_tokens, which stays as it is on b, because it may hold cred" in str(a.lines)
    )


def test_a_host_writes_nothing_outside_through_a_link_into_an_environment_or_over_code(start, tmp_path):
    own = {"train.py": b"mine", "env/pyvenv.cfg": b"", "src/model.py": b"mine", ".ssh/id": b"key"}
    put(tmp_path / "b", own)
    put(tmp_path, {"outside/kept": b"mine", "b/data/x": b""})
    (tmp_path / "b/data/raw").symlink_to(tmp_path / "outside")
    (tmp_path / "b/out").symlink_to(tmp_path / "outside")
    group = start()
    a, b = group
    before = b.tree()
    for name in ("train.py", "out/model", "csv.py", "src/model.py"):
        a.write(name)
    group.barrier()
    shutil.rmtree(a / "src")
    (a / "train.py").unlink()
    a.write("train.py/x")
    group.barrier()
    names = [
        "../outside/x",
        f"{tmp_path}/outside/x",
        "env/lib/x",
        "out/x",
        ".pushreduce/x",
        ".pushreduceignore",
        "",
    ]
    changes = [Change(name.encode(), kind, 9) for name in names for kind in ("file", "folder", "cleared")]
    changes += [
        Change(b"link", "link", 9, digest=target) for target in (b"..", b".ssh/id", b"out/x", b"/etc")
    ]
    changes += [Change(b"env", "cleared", 9), Change(b"out", "deleted", 9), Change(b"..", "cleared", 9)]
    # The first link leads nowhere until the second one is there.
    changes += [Change(b"p-1", "link", 9, digest=b"q-1/raw"), Change(b"q-1", "link", 9, digest=b"data")]
    group.forge(0, 1, Changes(changes))
    group.forge(0, 1, Commit(98, 0))
    wait_until(lambda: (1, Applied(98)) in group.sent or group.errors)
    changes = [Change(b"p-1/kept", "deleted", 9), Change(b"p-1", "deleted", 9), Change(b"q-1", "deleted", 9)]
    group.forge(0, 1, Changes(changes))
    group.forge(0, 1, Commit(99, 0))
    wait_until(lambda: (1, Applied(99)) in group.sent or group.errors)
    assert not group.errors
    assert b.tree() == before
    assert tree_of(tmp_path / "outside") == {"kept": b"mine"}
    assert "warning: a has changed train.py, which stays as it is on b, because no host may change" in str(
        a.lines
    )


def mapped(path):
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content[:]


@pytest.mark.parametrize(
    ("name", "read", "cause"),
    [
        ("kaggle.json", Path.read_text, "it may hold credentials: add the line !kaggle.json"),
        ("out/model", mapped, "out is a link there: make out a folder"),
    ],
)
def test_an_outdated_copy_ends_the_job_only_once_it_is_read(start, tmp_path, name, read, cause):
    put(tmp_path, {"outside/model": b"old", "b/kaggle.json": b"old"})
    (tmp_path / "b/out").symlink_to(tmp_path / "outside")
    group = start()
    a, b = group
    for version in ("longer", "new"):
        for number in range(6):
            a.write(f"client_secret_{number}.json")
        a.write(name, version)
        group.barrier()
    group.barrier()
    assert sum(f"changed {name.partition('/')[0]}" in line for line in a.lines) == 1
    assert not any(change.tail or change.digest for change in changes_in(group) if "secret" in change.name)
    read(b / name)
    with pytest.raises(ConnectionError, match=f"^b has read an outdated {name}. a's .* because {cause}"):
        b.pass_gate()


def test_what_the_job_writes_travels_without_a_guess_at_credentials(start):
    a, b = group = start()
    texts = {"id2token.json": '{"0": "a"}', "guides.csv": "ACCATGGCTAGCTAGGATCC", "gold.key": "1"}
    for name, text in texts.items():
        a.write(name, text)
    group.barrier()
    assert {name: (b / name).read_text() for name in texts} == texts


def test_a_version_of_equal_size_that_is_withheld_outdates_an_earlier_one(start):
    a, b = group = start()
    for host, rate in ((b, "0.1"), (a, "0.2")):
        host.write("kaggle.json", f"lr: {rate}")
        group.barrier()
    (b / "kaggle.json").read_text()
    with pytest.raises(ConnectionError, match=r"has read an outdated kaggle\.json"):
        b.pass_gate()


def test_an_editor_may_read_a_shell_script_that_is_edited_on_another_host(start, tmp_path):
    put(tmp_path, {"a/launch.sh": b"old", "b/launch.sh": b"old"})
    a, b = group = start()
    a.write("launch.sh", "edited")
    group.barrier()
    assert (b / "launch.sh").read_text() == "old"
    group.barrier()


def changes_in(group):
    return [change for _, message in group.sent if isinstance(message, Changes) for change in message.changes]


def test_a_host_may_read_its_own_or_an_equal_version_of_a_file_that_does_not_arrive(start, tmp_path):
    put(tmp_path, {"outside/equal": b"text", "b/kaggle.json": b"old"})
    (tmp_path / "b/out").symlink_to(tmp_path / "outside")
    group = start()
    a, b = group
    for _ in range(2):
        a.write("kaggle.json")
        b.write("kaggle.json")
        a.write("out/equal")
        group.barrier()
    assert [(b / name).read_text() for name in ("kaggle.json", "out/equal")] == ["text", "text"]
    group.barrier()


@pytest.mark.parametrize("is_import", [True, slow(False)])
def test_outdated_code_ends_the_job_unless_the_rank_already_runs_it(start, tmp_path, monkeypatch, is_import):
    put(tmp_path / "b", {"train.py": b"old", "generated.py": b"old"})
    group = start()
    a, b = group
    monkeypatch.setitem(sys.modules, "train", SimpleNamespace(__file__=str(b / "train.py")))
    for name in ("train.py", "generated.py"):
        a.write(name)
    group.barrier()
    (b / "generated.py").read_text()  # As an editor would.
    b.gate.before_opening(b / "train.py", "r", os.O_RDONLY)
    group.barrier()
    path = cache_from_source(b / "generated.py") if is_import else b / "generated.py"
    with pytest.raises(ConnectionError, match=r"b has read an outdated generated\.py"):
        b.gate.before_opening(path, "r", os.O_RDONLY)


@pytest.mark.slow
def test_a_second_job_replaces_what_the_first_has_saved_even_if_that_is_code(start, tmp_path):
    for version in "12":
        group = start()
        a, b = group
        for name in (f"out/{version}.py", "out/config.py", "out/model"):
            a.write(name, version)
        group.barrier()
        assert b.tree() == a.tree()
        group.kill()
        for host in group:
            with chdir(host.folder):
                for folder in record.FOLDER.glob("incoming-*"):  # A host that is not killed deletes it.
                    shutil.rmtree(folder)
                record.remove()
                assert not record.PATH.exists()
    assert not (a / ".pushreduce").exists()
    assert not b.aside()


def test_the_record_opens_without_a_format_and_stays_small(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    earliest = (
        b'\n{"path":"YQ==","kind":"file","size":3}\n\n{"path":"Yg\n{"path":"Yw==","kind":"folder"}\n{"pa'
    )
    put(tmp_path, {record.PATH: earliest})
    versions = record.Record()
    for size in range(2500):
        versions.put(record.Entry(b"log", "file", size=size))
        versions.put(record.Entry(b"out", "saved" if size % 2 else "saving"))
        versions.save()
    assert {entry.name: entry.size for entry in record.Record()} == {"a": 3, "c": 0, "log": 2499}
    assert record.PATH.read_bytes().startswith(b'{"format":1}')
    assert record.PATH.read_bytes().count(b"path") < 1100


@pytest.mark.parametrize(
    ("line", "cause"), [(b'{"format":2}', "a later version"), (b'{"path":1}', "damaged")]
)
def test_a_record_that_cannot_be_read_is_refused(tmp_path, monkeypatch, line, cause):
    monkeypatch.chdir(tmp_path)
    put(tmp_path, {record.PATH: line + b"\n"})
    with pytest.raises(UsageError, match=f"{cause}.*delete"):
        record.Record()


@pytest.mark.slow
def test_a_link_to_the_latest_checkpoint_follows_each_job(start, tmp_path):
    for version in ("v1", "v2"):
        group = start()
        a, b = group
        for folder in ("out", "."):
            a.write(f"{folder}/{version}/model", version)
            (a / f"{folder}/latest").unlink(missing_ok=True)
            (a / f"{folder}/latest").symlink_to(version)
        group.barrier()
        assert b.tree() == a.tree()
        for host in group:
            (host / ".pushreduce/sharing/record.jsonl").unlink()  # The job has finished.


def test_a_saved_model_brings_its_own_code_and_can_be_rotated(start):
    group = start()
    a, b = group
    for version in "12":
        a.write("out/checkpoint/modeling_own.py", version)
        a.write("out/checkpoint/configuration_own.py", version)
        group.barrier()
        assert b.tree() == a.tree()
    shutil.rmtree(a / "out/checkpoint")
    group.barrier()
    assert b.tree() == {"out": None}


def test_hosts_that_share_the_directory_copy_nothing_to_each_other(start):
    group = start("aa")
    assert [host.gate for host in group] == [None, None]
    assert not group.hosts[0].tree()
    group = start("aab")
    a, _, b = group
    b.write("from b", LARGE)
    group.barrier()
    assert group.bytes_sent() < 1.02 * len(LARGE)
    for version in "123":
        a.write("from a", version)
        group.barrier()
        assert a.tree() == b.tree() == {"from a": version.encode(), "from b": LARGE}


def lose_the_first_host_during_a_copy(start, *, is_waiting=False):
    """The hosts save two checkpoints in three parts each, and the last part of the second does not arrive."""
    group = start()
    a, b = group
    for step in ("1", "2"):
        for host in group:
            host.gate.board.count_pass()
        b.write(f"out/checkpoint-{step}/rng_1", step)
        group.barrier()
        a.write(f"out/checkpoint-{step}/config", step)
        group.barrier()
        if step == "2":
            group.is_lost = lambda _, message: isinstance(message, Pull) and message.offset > 0
            group.sent.clear()
        a.write(f"out/checkpoint-{step}/unet/model", LARGE + step.encode())
        if step == "1":
            group.barrier()
    with ThreadPoolExecutor() as pool:
        if is_waiting:
            pool.submit(a.pass_gate)
            wait_until(lambda: any(isinstance(message, Commit) for _, message in group.sent))
        wait_until(lambda: any(isinstance(message, Chunk) for _, message in group.sent))
        group.kill()
    assert b.tree("out/checkpoint-2") == {"rng_1": b"2", "config": b"2"}


@pytest.mark.slow
def test_the_next_start_completes_a_copy_that_was_interrupted(start):
    lose_the_first_host_during_a_copy(start)
    group = start()
    a, b = group
    assert b.tree() == a.tree()
    assert (b / "out/checkpoint-2/unet/model").read_bytes() == LARGE + b"2"
    assert group.bytes_sent() < 1.02 * len(LARGE)
    assert not list((b / ".pushreduce/sharing").glob("incoming-*/*"))
    assert a.lines == b.lines == ["b has got 1 file that an unfinished job had left on a"]


@pytest.mark.slow_except("in mid-save")
@pytest.mark.parametrize(("names", "is_waiting"), [("cb", False), ("ab", True)], ids=["lost", "in mid-save"])
def test_all_hosts_resume_from_the_last_checkpoint_that_is_surely_complete(start, names, is_waiting):
    lose_the_first_host_during_a_copy(start, is_waiting=is_waiting)
    group = start(names)
    for host in group:
        assert os.listdir(host / "out") == ["checkpoint-1"]
        assert host.tree("out/checkpoint-1") == {
            "rng_1": b"1",
            "config": b"1",
            "unet": None,
            "unet/model": LARGE + b"1",
        }
    assert group.hosts[1].aside()["out/checkpoint-2/rng_1"] == b"2"


def test_an_interrupted_copy_never_removes_a_folder_with_earlier_checkpoints(start, tmp_path):
    put(tmp_path / "a", {"runs/exp1/last.pt": b""})
    group = start()
    a, _ = group
    for step in "12":
        for host in group:
            host.gate.board.count_pass()
        a.write(f"runs/exp2/step{step}.pt", step)
        a.write("runs/exp2/latest", step)
        if step == "1":
            group.barrier()
    group.is_lost = lambda _, message: isinstance(message, Applied)
    with ThreadPoolExecutor() as pool:
        group.sent.clear()
        pool.submit(a.pass_gate)
        wait_until(lambda: any(isinstance(message, Commit) for _, message in group.sent))
        group.kill()
    for host in start():
        assert host.tree("runs/exp2") == {"step1.pt": b"1", "step2.pt": b"2", "latest": b"2"}


def test_opening_a_file_for_writing_without_a_write_changes_nothing(start):
    group = start()
    a, b = group
    for version in "12":
        a.write("data.npy", version)
        group.barrier()
        with open(a / "data.npy", "r+"), open(b / "data.npy", "r+"):
            assert b.tree() == a.tree()
        group.barrier()


def test_a_call_does_not_wait_for_the_files_that_follow_it(start):
    group = start()
    a, b = group
    group.barrier()
    a.write("before")
    group.is_lost = lambda _, message: isinstance(message, Pull)
    group.sent.clear()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(a.pass_gate)
        wait_until(lambda: any(isinstance(message, Commit) for _, message in group.sent))
        a.write("after", LARGE)
        wait_until(lambda: sum(isinstance(message, Changes) for _, message in group.sent) == 2)
        b.pass_gate()
        waiting.result(60)
    assert b.tree() == {"before": b"text"}


@pytest.mark.slow
def test_a_host_that_returns_gets_what_the_other_has_done_alone(start):
    group = start()
    a, b = group
    for name in ("last.pt", "checkpoint-1/model"):
        a.write(name, "1")
    group.barrier()
    group = start("b")
    (b,) = group
    shutil.rmtree(b / "checkpoint-1")
    for name in ("last.pt", "checkpoint-2/model"):
        b.write(name, "2")
    group.barrier()
    a, b = start()
    assert a.tree() == b.tree() == {"last.pt": b"2", "checkpoint-2": None, "checkpoint-2/model": b"2"}


def test_a_file_that_changes_during_its_copy_arrives_in_its_last_version(start):
    group = start()
    a, b = group
    held = []
    group.is_lost = lambda _, message: isinstance(message, Pull) and not held.append(message)
    for name, content in (("rewritten", LARGE), ("renamed", LARGE[1:]), ("deleted", LARGE[2:])):
        a.write(name, content)
    wait_until(lambda: len(held) == 12)
    a.write("rewritten", OTHER)
    os.rename(a / "renamed", a / "new name")
    (a / "deleted").unlink()
    group.is_lost = lambda *_: False
    for pull in held:
        group.forge(1, 0, pull)
    group.end()
    assert b.tree() == {"rewritten": OTHER, "new name": LARGE[1:]}


@pytest.mark.parametrize(
    "set_up",
    [
        WITH_DISK.format("free=500_000"),
        "import resource; index and resource.setrlimit(resource.RLIMIT_FSIZE, (500_000, 500_000))",
    ],
    ids=["known", "while writing"],
)
def test_a_full_disk_is_named_and_keeps_the_last_version(start, set_up):
    group = start(set_up=set_up)
    a, b = group
    a.write("last.pt", "1")
    group.barrier()
    a.write("last.pt", LARGE)
    with pytest.raises(ConnectionError, match=r"\bb .*last\.pt.*\.pushreduceignore"):
        group.barrier()
    assert b.tree() == {"last.pt": b"1"}
