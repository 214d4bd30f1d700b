"""Hosts that share a directory, without torch or a network.

Each agent is a process, because it needs a working directory of its own. The test carries their letters, and stands for
their ranks: it writes into their folders, and passes their gates.
"""

import contextlib
import os
import queue
import random
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection, Pipe
from pathlib import Path

import pytest

from pushreduce.communication.interface.peer_messages import decode, encode
from pushreduce.communication.runtime.file_gate import (
    PASS_AND_COUNT,
    FileGate,
    identity_of,
    stand_in_for,
)
from pushreduce.run.sharing.directory import Member, SharedDirectory
from pushreduce.run.sharing.messages import Message

SECONDS = 60
LARGE = random.Random(0).randbytes(1_000_000)
OTHER = LARGE[::-1]


@pytest.fixture
def start(tmp_path):
    """Yields a function that starts a job on the hosts whose folders it names, after ending the last one."""
    groups = []

    def start(names="ab", set_up=""):
        if groups:
            groups[-1].kill()
        groups.append(Group(sockets, [tmp_path / name for name in names], set_up))
        groups[-1].await_start()
        return groups[-1]

    with tempfile.TemporaryDirectory() as sockets:  # The path of a socket must be short.
        yield start
        groups[-1].kill()


def put(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


def wait_until(is_true):
    deadline = time.monotonic() + SECONDS
    while not is_true():
        assert time.monotonic() < deadline
        time.sleep(0.005)


class Host:
    def __init__(self, group, index, folder, members, set_up):
        self.folder = folder
        self.lines = []
        self.error = ""
        self.gate_path = None
        self.gate = None
        self.has_ended = False
        self._group = group
        self._index = index
        self._connection, theirs = Pipe()
        self._letters = queue.SimpleQueue()
        folder.mkdir(exist_ok=True)
        with theirs:
            command = [sys.executable, __file__, str(theirs.fileno())]
            self.process = subprocess.Popen(command, cwd=folder, pass_fds=[theirs.fileno()])
        self._connection.send((members, index, f"{group.sockets}/{index}", set_up))

    def start(self):
        threading.Thread(target=self._listen, daemon=True).start()
        threading.Thread(target=self._write, daemon=True).start()

    def __truediv__(self, name):
        return self.folder / name

    def write(self, name, content="text"):
        (self / name).parent.mkdir(parents=True, exist_ok=True)
        (self / name).write_bytes(content.encode() if isinstance(content, str) else content)

    def read(self, name):
        """Reads a file as a rank's Python code does."""
        self.gate.before_opening(self / name, "r", os.O_RDONLY)
        return (self / name).read_bytes()

    def must_ask_for(self, name):
        """Returns whether the agent has marked a file as outdated, without ending the job."""
        return os.path.exists(stand_in_for(identity_of(self / name), self.gate_path))

    def append(self, name, text):
        with open(self / name, "a") as file:
            file.write(text)

    def tree(self, top=""):
        """Returns each entry's content, which is None for a folder, without pushreduce's own."""
        return tree_of(self / top)

    def aside(self):
        return {
            name: content
            for folder in self.folder.glob(".pushreduce/set-aside/*")
            for name, content in tree_of(folder).items()
            if content is not None
        }

    def tell(self, event):
        self._letters.put(event)

    def pass_gate(self, request=PASS_AND_COUNT):
        if self.gate is None:
            return
        if not self.gate.is_open():
            self.gate.wait(request)
        elif request == PASS_AND_COUNT:
            self.gate.count_call()

    def kill(self):
        self.process.kill()
        self.process.wait(SECONDS)
        self._letters.put(None)

    def _write(self):
        with contextlib.suppress(OSError):
            while (event := self._letters.get()) is not None:
                self._connection.send(event)

    def _listen(self):
        with contextlib.suppress(EOFError, OSError):
            while True:
                match self._connection.recv():
                    case ("letter", receiver, letter):
                        self._group.carry(self._index, receiver, letter)
                    case ("state", lines, error, gate_path, has_ended):
                        self.lines += lines
                        self.error, self.gate_path, self.has_ended = error, gate_path, has_ended


class Group:
    """One start of a job. `set_up` is code that each agent runs first."""

    def __init__(self, sockets, folders, set_up=""):
        self.sockets = sockets
        self.sent = []
        """Each message with its sender."""
        self.is_lost = lambda sender, message: False
        members = [Member("abc"[index], os.urandom(6).hex(), 1) for index in range(len(folders))]
        self.hosts = [Host(self, index, folder, members, set_up) for index, folder in enumerate(folders)]
        for host in self.hosts:
            host.start()

    def __iter__(self):
        return iter(self.hosts)

    def await_start(self):
        wait_until(lambda: self.errors or all(host.gate_path is not None for host in self))
        for host in self:
            if host.gate_path:
                host.gate = FileGate(host.gate_path, 0, self._give_up_after_error)

    @property
    def errors(self):
        return [host.error for host in self if host.error]

    def _give_up_after_error(self):
        if self.errors:
            raise ConnectionError(*self.errors)

    def carry(self, sender, receiver, letter):
        message = decode(letter, Message)
        if not self.is_lost(sender, message):
            self.sent.append((sender, message))
            self.hosts[receiver].tell((sender, letter))

    def forge(self, sender, receiver, message):
        self.hosts[receiver].tell((sender, encode(message)))

    def barrier(self):
        with ThreadPoolExecutor() as pool:
            list(pool.map(Host.pass_gate, self.hosts, timeout=SECONDS))

    def end(self):
        for host in self:
            host.tell("end")
        wait_until(lambda: all(host.has_ended for host in self))

    def bytes_sent(self):
        return sum(len(encode(message)) for _, message in self.sent)

    def kill(self):
        for host in self:
            host.kill()
        for path in Path(self.sockets).iterdir():
            path.unlink()


def tree_of(root):
    tree = {}
    for path in root.rglob("*"):
        name = str(path.relative_to(root))
        if name.partition("/")[0] != ".pushreduce":
            tree[name] = (
                path.readlink() if path.is_symlink() else None if path.is_dir() else path.read_bytes()
            )
    return tree


def _be_agent(connection):
    members, index, gate_path, set_up = connection.recv()
    exec(set_up, {"index": index})
    lock = threading.Lock()
    peers = set(range(len(members))) - {index}

    def send(receiver, letter):
        with lock:
            connection.send(("letter", receiver, letter))

    def report():
        with lock:
            lines = [directory.lines.popleft() for _ in range(len(directory.lines))]
            has_ended = all(directory.has_all_of(peer) and directory.has_delivered_to(peer) for peer in peers)
            gate = directory.gate if directory.is_ready else None
            connection.send(("state", lines, directory.error, gate, has_ended))

    directory = SharedDirectory(members, index, send, gate_path, report)
    directory.start()
    with contextlib.suppress(EOFError):
        while True:
            event = connection.recv()
            if event == "end":
                directory.end_script()
            else:
                directory.receive(*event)


if __name__ == "__main__":
    _be_agent(Connection(int(sys.argv[1])))
