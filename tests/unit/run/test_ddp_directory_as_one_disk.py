"""After a call, a rank reads in the shared directory what it would on one disk, or the job ends and names the file."""

# ruff: noqa: F811

import ctypes
import mmap
import os
import random
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress

import pytest
from sharing_hosts import LARGE, SECONDS, put, start, tree_of, wait_until  # noqa: F401
from slow_cases import slow

from pushreduce.communication.runtime.file_gate import PASS
from pushreduce.run.sharing.messages import Changes
from pushreduce.run.sharing.writers import MAX_REREAD_BYTES

FAILING = """
import errno, inotify_simple
def fail(*_, **__):
    raise OSError(errno.{}, "")
"""
LIMITS = {
    "none": "",
    "no queue": FAILING.format("EMFILE") + "inotify_simple.INotify.__init__ = fail",
    "few watches": FAILING.format("ENOSPC")
    + "add = inotify_simple.INotify.add_watch\n"
    + "inotify_simple.INotify.add_watch = lambda self, path, mask: (add if len(path) < 2 else fail)(self, path, mask)",
    "overflows": """
import random
from inotify_simple import Event, INotify, flags
def read(self, timeout, read=INotify.read, generator=random.Random(index)):
    events = read(self, timeout)
    kept = generator.randrange(2 * len(events) + 1)
    return events if kept >= len(events) else [*events[:kept], Event(-1, flags.Q_OVERFLOW, 0, "")]
INotify.read = read
""",
}
READING = """
from pushreduce.run.sharing.outbox import Outbox
def hash_and_count(self, hasher, file, start, stop, hash=Outbox._hash):
    with open("../bytes read", "a") as counts:
        print(stop - start, file=counts)
    return hash(self, hasher, file, start, stop)
Outbox._hash = hash_and_count
"""
AT_WORKING_DIRECTORY, RENAME_EXCHANGE = -100, 2


def mapped(host, name):
    """Maps a file for writing as a rank does, and closes its descriptor."""
    with open(host / name, "r+b") as file:
        if gate := getattr(host, "gate", None):
            gate.before_mapping(file.fileno(), 0, mmap.ACCESS_DEFAULT, 0)
        return mmap.mmap(file.fileno(), 0, trackfd=False)


def random_change(generator, tree, held):
    """Returns a function that makes the same change on any host with these entries. `held` gets what stays open."""
    folders = [name for name, content in tree.items() if content is None]
    files = [name for name, content in tree.items() if isinstance(content, bytes)]
    new = os.path.join(generator.choice(["", *folders]), generator.choice(["a", "b", "c", "ä ß", "\udcff"]))
    content = generator.randbytes(generator.choice([0, 10, 10, 20_000, 20_000, 1_100_000]))
    file = generator.choice(files or ["none"])
    folder = generator.choice(folders or ["none"])
    other = generator.choice([name for name in tree if not f"{folder}/".startswith(f"{name}/")] or ["none"])
    mode = generator.choice([0o600, 0o755])

    def append(host):
        with open(host / file, "ab") as opened:
            opened.write(content)

    def save_atomically(host):
        (host / "partial").write_bytes(content)
        os.replace(host / "partial", host / new)

    def keep_open(host):
        held[host].append(open(host / new, "ab", buffering=0))  # noqa: SIM115

    def keep_mapped(host):
        if (host / file).stat().st_size >= 10:
            held[host].append(mapped(host, file))

    def write_held(host):
        for each in held[host]:
            if isinstance(each, mmap.mmap):
                each[:5] = content[:5].ljust(5)
            else:
                each.write(content[:100])

    def exchange(host):
        paths = [os.fsencode(host / name) for name in (folder, other)]
        ctypes.CDLL(None).renameat2(
            AT_WORKING_DIRECTORY, paths[0], AT_WORKING_DIRECTORY, paths[1], RENAME_EXCHANGE
        )

    return generator.choice(
        [
            *[lambda host: (host / new).write_bytes(content or b"never shorter")] * 2,
            lambda host: put(host, {f"{new}/deep/x": content.ljust(5), f"{new}/y": b"never shorter"}),
            lambda host: (host / new).mkdir(),
            lambda host: (host / file).unlink(),
            lambda host: os.replace(host / file, host / new),
            lambda host: os.rename(host / folder, host / new),
            lambda host: shutil.rmtree(host / folder),
            lambda host: (host / new).write_bytes((host / file).read_bytes().ljust(5)),
            lambda host: os.truncate(host / file, 5),
            lambda host: (os.utime(host / file), os.chmod(host / file, mode)),
            *(append, save_atomically, exchange, keep_open, keep_mapped, write_held, write_held),
        ]
    )


def modes_in(host, tree):
    return {name: (host / name).stat().st_mode for name, content in tree.items() if content is not None}


@pytest.mark.slow_except("0-none", "1-no queue")
@pytest.mark.parametrize(("seed", "limit"), [(seed, [*LIMITS][seed % len(LIMITS)]) for seed in range(16)])
def test_after_each_call_all_hosts_have_what_one_disk_would(start, tmp_path, seed, limit):
    generator = random.Random(seed)
    one_disk = tmp_path / "one disk"
    for folder in (one_disk, *(tmp_path / name for name in "abc")):
        put(folder, {"a/earlier": b"1", "a/b/earlier": LARGE, "c": b"3"})
    group = start("abc", LIMITS[limit])
    for _ in range(12):
        writer = generator.choice(group.hosts)
        held = {one_disk: [], writer: []}
        for _ in range(generator.randrange(1, 5)):
            for _ in range(generator.randrange(1, 6)):
                change = random_change(generator, dict(sorted(tree_of(one_disk).items())), held)
                for host in held:
                    with suppress(OSError):
                        change(host)
            group.barrier()
            expected = tree_of(one_disk)
            for host in group:
                assert host.tree() == expected
                assert modes_in(host, expected) == modes_in(one_disk, expected)
                assert all(host.read(name) == expected[name] for name in modes_in(host, expected))
        for each in (*held[one_disk], *held[writer]):
            each.close()
    assert not any("warning" in line for host in group for line in host.lines)


@pytest.mark.slow_except("0")
@pytest.mark.parametrize("seed", range(8))
def test_with_several_writers_a_reading_is_right_or_ends_the_job(start, tmp_path, seed):
    generator = random.Random(seed)
    group = start("abc")
    expected = dict.fromkeys(map(str, range(12)), b"")
    """What one disk would hold, or None if that depends on the order of the hosts."""
    for host in group:
        put(host, expected)
    for call in range(8):
        group.barrier()
        for name in expected:
            writers = generator.sample(group.hosts, generator.choice([0, 1, 1, 2, 3]))
            kind = generator.choice(["same", "own", "append"])
            texts = [f"{call}{'' if kind == 'same' else host.folder.name} " for host in writers]
            for host, text in zip(writers, texts, strict=True):
                (host.append if kind == "append" else host.write)(name, text)
            if len(set(texts)) > 1:
                expected[name] = None
            elif texts and kind != "append":
                expected[name] = texts[0].encode()
            elif texts and expected[name] is not None:
                expected[name] += texts[0].encode()
        group.barrier()
        for host in group:
            assert all(
                host.read(name) == content for name, content in expected.items() if content is not None
            )
            assert {name for name in expected if host.must_ask_for(name)} == {
                name for name, content in expected.items() if content is None
            }
    assert not any(host.lines for host in group)
    name = next(name for name, content in expected.items() if content is None)
    with pytest.raises(ConnectionError, match=f"has read {name}, although several hosts have written it"):
        generator.choice(group.hosts).read(name)


@pytest.mark.parametrize("names", ["ab", slow("aab"), slow("baa")])
def test_each_host_keeps_its_lines_of_a_common_log_even_after_a_renaming(start, names):
    group = start(names)
    a, b = group.hosts[0], group.hosts[-1]
    for step in range(4):
        for host in (a, b)[: 1 if step % 2 else 2]:
            host.append("log", f"{'ab'[host is b]}{step} ")
        group.barrier()
    assert [(host / "log").stat().st_size for host in (a, b)] == [12, 6]
    assert all(host.must_ask_for("log") for host in group)
    os.renames(a / "log", a / "out/results")
    group.barrier()
    assert b.aside() == {"log": b"b0 b2 "}
    with pytest.raises(ConnectionError, match="has read out/results, although several"):
        b.read("out/results")


def test_all_ranks_may_open_a_log_to_which_one_at_a_time_writes(start):
    a, b = group = start()
    with ExitStack() as stack:
        logs = [stack.enter_context(open(host / "log", "ab", buffering=0)) for host in group]
        for step in range(4):
            logs[step % 2].write(b"%d" % step)
            group.barrier()
        assert a.read("log") == b.read("log") == b"0123"


def test_only_the_script_must_not_read_a_file_of_several_writers(start):
    a, b = group = start()
    for host in group:
        for name in ("followed", "printed", "held"):
            host.write(name, host.folder.name)
    group.barrier()
    # The shell ends at once, so that its child is no part of the script.
    follower = "exec 4<&0; (exec 3<followed; read -r _ <&3; exec >&-; read -r _ <&4) &"
    with subprocess.Popen(
        ["sh", "-c", follower], cwd=b.folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as user:
        user.stdout.read()
        user.wait(SECONDS)
        subprocess.run(["cat", "printed"], cwd=b.folder, check=True, timeout=SECONDS)
        group.barrier()
        wait_until(lambda: a.lines)
    (line,) = a.lines
    assert line.startswith("warning: a program on b has read printed")
    with open(b / "held") as file:
        file.read()
        with pytest.raises(ConnectionError, match="b has read held"):
            group.barrier()


@pytest.mark.parametrize("size", [100, MAX_REREAD_BYTES + 1])
def test_a_map_shows_what_another_host_has_written_through_its_own(start, tmp_path, size):
    for name in "ab":
        put(tmp_path / name, {"labels": bytes(size)})
    a, b = group = start(set_up="from pushreduce.run.sharing import writers; writers._PAUSE_FACTOR = 0")
    with mapped(a, "labels") as first, mapped(b, "labels") as second:
        group.barrier()
        assert group.bytes_sent() < 1000
        for value, writer in enumerate((first, first, second, first), 1):
            writer[7] = value
            group.barrier()
            assert first[7] == second[7] == value
        first[1] = second[2] = 1
        group.barrier()
        with pytest.raises(ConnectionError, match="has read labels, although several"):
            group.barrier()


def test_a_large_map_that_changes_at_every_call_travels_once_it_is_closed(start):
    slow_copies = (
        "from pushreduce.run.sharing import writers as w; w._LONG_WAIT_SECONDS, w._PAUSE_FACTOR = 0, 1e6"
    )
    a, b = group = start(set_up=slow_copies)
    a.write("predictions", bytes(MAX_REREAD_BYTES + 1))
    with mapped(a, "predictions") as predictions:
        for batch in range(5):
            predictions[batch] = 1
            group.barrier()
        assert b.must_ask_for("predictions")
    group.barrier()
    assert b.read("predictions") == a.read("predictions")
    assert group.bytes_sent() < 3.1 * MAX_REREAD_BYTES


def test_a_file_that_a_worker_still_holds_travels(start):
    a, b = group = start()
    with open(a / "model", "wb") as file:
        worker = subprocess.Popen(
            [sys.executable, "-c", "input()"], stdin=subprocess.PIPE, pass_fds=[file.fileno()]
        )
        file.write(LARGE)
    group.barrier()
    worker.communicate(b"\n", SECONDS)
    assert b.read("model") == LARGE


def test_a_line_of_a_long_log_costs_only_its_own_bytes(start, tmp_path):
    a, b = group = start(set_up=READING)
    with open(a / "log", "a", buffering=1) as log:
        print("x" * MAX_REREAD_BYTES, file=log)
        group.barrier()
        group.sent.clear()
        (tmp_path / "bytes read").unlink()
        inode = (b / "log").stat().st_ino
        for step in range(10):
            print(step, file=log)
            group.barrier()
            assert (b / "log").stat().st_ino == inode
        assert sum(map(int, (tmp_path / "bytes read").read_text().split())) == 20
    assert b.tree() == a.tree()
    assert group.bytes_sent() < 5000


def test_hosts_may_take_turns_between_calls_of_only_some_ranks(start):
    group = start("abc")
    for turn in range(5):
        writer = group.hosts[turn % 2]
        writer.append("passed on", str(turn))
        writer.pass_gate(PASS)
        assert {host.read("passed on") for host in group} == {b"01234"[: turn + 1]}


def test_a_conflict_outlasts_a_restart_but_not_a_rewriting_that_begins_alike(start):
    a, b = group = start()
    for host in group:
        host.write("gathered", host.folder.name)
    group.barrier()
    a, b = group = start()
    assert all(host.must_ask_for("gathered") for host in group)
    a.gate.before_opening(a / "gathered", "w", os.O_WRONLY | os.O_TRUNC)
    a.write("gathered", "ab")
    group.barrier()
    assert a.read("gathered") == b.read("gathered") == b"ab"


def test_a_common_log_soon_costs_no_message(start):
    group = start()
    for step in range(5):
        group.sent.clear()
        for host in group:
            host.append("log", f"{host.folder.name}{step}")
        group.barrier()
    assert not any(isinstance(message, Changes) for _, message in group.sent)


def test_a_log_travels_while_a_thread_adds_to_it(start):
    a, b = group = start()
    has_enough = threading.Event()
    with open(a / "log", "ab", buffering=0) as log:
        log.write(LARGE)

        def add():
            while not has_enough.wait(0.001):
                log.write(b"line")

        (thread := threading.Thread(target=add)).start()
        try:
            group.barrier()
            assert b.read("log").startswith(LARGE)
        finally:
            has_enough.set()
            thread.join()


def test_permissions_and_other_hard_links_follow_a_file(start):
    a, b = group = start()
    a.write("first", "1")
    os.link(a / "first", a / "second")
    group.barrier()
    a.append("first", "2")
    group.barrier()
    assert b.tree() == {"first": b"12", "second": b"12"}
    (a / "first").chmod(0o700)
    group.barrier()
    assert (b / "first").stat().st_mode == (a / "first").stat().st_mode


def test_a_folder_that_cannot_be_renamed_is_deleted(start, tmp_path):
    as_in_overlay = """
import errno, os
def rename(source, target, rename=os.rename):
    if os.fspath(source) == "outputs":
        raise OSError(errno.EXDEV, "")
    rename(source, target)
os.rename = rename
"""
    for name in "ab":
        put(tmp_path / name, {"outputs/old": b"1"})
    a, b = group = start(set_up=as_in_overlay)
    shutil.rmtree(a / "outputs")
    group.barrier()
    assert not b.tree()
