"""Starts programs as forks of a server that has already imported the third-party libraries, but not pushreduce or MPI.

Importing torch and the other libraries takes three to six CPU seconds in every rank of every test. So the launcher
starts a small client instead, which passes its arguments, environment and file descriptors to the server and exits as
the fork does. From the first import of pushreduce on, including MPI and Horovod, the fork behaves like a cold start.
One exception is state that is read at start-up: all forks share one hash seed and the server's OMP_NUM_THREADS. The
others save time: a fork collects garbage less often, and does not take the server's libraries apart when it exits.

    python warm_start.py serve SOCKET                    the server, which runs until its standard input ends
    python -I -S warm_start.py run SOCKET PROGRAM ...    the client
    python -I -S warm_start.py relay SOCKET PROGRAM ...  a client that passes stop signals on to its fork

If a client runs on an emulated host, its fork joins that host's namespaces. The server kills a fork whose client is
gone. This file imports only the standard library at the top, because the client runs without site-packages.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import json
import os
import platform
import selectors
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any

IMPORTED = (
    "torch._dynamo torch.utils.tensorboard torch.utils.data torchvision sklearn.datasets scipy.stats matplotlib.pyplot "
    "torch.distributed.run tqdm yaml PIL.Image psutil"
).split()
"""The modules that the server imports. None of them loads MPI or starts a thread."""
COLD = "PUSHREDUCE_TEST_COLD"
"""If this environment variable is set, all starts are cold."""
_SYS_PIDFD_OPEN = 434
NUM_OBJECTS_PER_COLLECTION = 100_000
"""The garbage collector's threshold. With Python's own, it takes a quarter of the time of a large import."""
_ALWAYS_FINALISED = {"__main__", *sys.stdlib_module_names}


def are_possible() -> bool:
    """Returns whether warm starts work. With a GPU they do not, because an import may start CUDA before the fork."""
    import torch

    return COLD not in os.environ and not torch.cuda.is_available()


def warm(program: Sequence[str], *, relays_signals: bool = False) -> list[str]:
    """Returns the command that runs `program` (a Python file and its arguments) from a warm start.

    Args:
        relays_signals: whether SIGTERM and SIGUSR1 reach the program. By default they kill it along with its client.
    """
    return [sys.executable, "-I", "-S", __file__, "relay" if relays_signals else "run", _server(), *program]


def warm_path(folder: Path) -> str:
    """Writes `python` and `python3` shims that start files warm into `folder`, and returns a PATH that finds them."""
    if are_possible():
        folder.mkdir(exist_ok=True)
        for name in ("python", "python3"):
            shim = folder / name
            shim.write_text(
                "#!/bin/sh\n"
                f'[ -f "$1" ] || exec {shlex.quote(sys.executable)} "$@"\n'
                f'exec {shlex.join(warm([]))} "$@"\n'
            )
            shim.chmod(0o755)
    return os.pathsep.join([str(folder), str(Path(sys.executable).parent), os.environ["PATH"]])


@cache
def _server() -> str:
    """Starts the server once, and returns its address. The server ends with this process."""
    folder = tempfile.mkdtemp(prefix="warm-")
    address = os.path.join(folder, "socket")
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    # scikit-learn imports pyarrow where that is installed, and the allocator of pyarrow would start a thread.
    variables["JE_ARROW_MALLOC_CONF"] = "background_thread:false"
    server = subprocess.Popen(
        [sys.executable, __file__, "serve", address],
        cwd=folder,
        env=variables | {"OMP_NUM_THREADS": "1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    )

    def end() -> None:
        assert server.stdin is not None
        server.stdin.close()
        try:
            server.wait(10)
        except subprocess.TimeoutExpired:
            server.kill()
        Path(address).unlink(missing_ok=True)
        os.rmdir(folder)

    atexit.register(end)
    assert server.stdout is not None
    assert server.stdout.readline() == b"ready\n"
    return address


def client(address: str, program: Sequence[str], *, relays_signals: bool) -> None:
    """Has the server run `program`, and exits with the fork's exit code or signal."""
    files = [0, 1, 2]
    if "PMI_FD" in os.environ:  # The connection to MPICH's launcher.
        files.append(int(os.environ["PMI_FD"]))
    ignored = [number for number in signal.valid_signals() if signal.getsignal(number) == signal.SIG_IGN]
    request = {
        "program": list(program),
        "cwd": os.getcwd(),
        "environment": dict(os.environ),
        "ignored_signals": ignored,
        "client": os.getpid(),
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(address)
        socket.send_fds(connection, [json.dumps(request).encode()], files)
        for file in files:  # A process that waits for their end should wait only for the fork.
            os.close(file)
        if relays_signals:
            for number in (signal.SIGTERM, signal.SIGUSR1):
                signal.signal(number, lambda received, _: connection.send(bytes([received])))
        code = int(connection.recv(16) or b"1")
    if code < 0:
        with contextlib.suppress(OSError):  # SIGKILL has no handler to reset.
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def serve(address: str) -> tuple[dict[str, Any], list[int]]:
    """Forks on every request. It returns only in a fork, with the request and its file descriptors."""
    _heed_signals()
    libraries: list[str] = []
    atexit.register(_abandon_modules, libraries)  # The first function to be registered is the last to run.
    gc.set_threshold(NUM_OBJECTS_PER_COLLECTION)
    for name in IMPORTED:
        importlib.import_module(name)
    libraries += [name for name in sys.modules if name.partition(".")[0] not in _ALWAYS_FINALISED]
    assert len(os.listdir("/proc/self/task")) == 1, "a fork has none of the other threads"
    assert "libmpi" not in Path("/proc/self/maps").read_text()
    gc.freeze()  # Otherwise every fork spends a second on garbage collection when it exits.
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(address)
    listener.listen(64)
    selector = selectors.DefaultSelector()
    selector.register(0, selectors.EVENT_READ)
    selector.register(listener, selectors.EVENT_READ)
    forks: dict[int, tuple[socket.socket, int]] = {}  # The client and the pidfd by process ID.
    os.write(1, b"ready\n")
    while True:
        for key, _ in selector.select():
            if key.fileobj == 0:
                for pid in forks:
                    _kill(pid)
                os._exit(0)
            elif key.fileobj is listener:
                connection, _ = listener.accept()
                message, files, _, _ = socket.recv_fds(connection, 1 << 20, 8)
                pid = os.fork()
                if pid == 0:
                    selector.close()
                    listener.close()
                    connection.close()
                    for other, ended in forks.values():
                        other.close()
                        os.close(ended)
                    return json.loads(message), files
                _own_group(pid)
                for file in files:
                    os.close(file)
                forks[pid] = connection, _open_pidfd(pid)
                for end in forks[pid]:
                    selector.register(end, selectors.EVENT_READ, pid)
            elif key.data in forks:  # Otherwise the fork was already handled in this pass.
                connection, ended = forks[key.data]
                if key.fileobj is connection and (relayed := connection.recv(1)):
                    os.kill(key.data, relayed[0])
                    continue
                del forks[key.data]
                selector.unregister(connection)
                selector.unregister(ended)
                if key.fileobj is connection:  # The client is gone.
                    _kill(key.data)
                _, status = os.waitpid(key.data, 0)
                with contextlib.suppress(OSError):
                    connection.send(str(os.waitstatus_to_exitcode(status)).encode())
                connection.close()
                os.close(ended)


def _open_pidfd(pid: int) -> int:
    """Returns a file descriptor that becomes readable when the process ends."""
    import ctypes

    # Portable builds of Python, which are compiled for old kernels, lack os.pidfd_open.
    pidfd = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if pidfd < 0:
        raise OSError(ctypes.get_errno(), f"Cannot watch process {pid}")
    return pidfd


def _heed_signals() -> None:
    """Restores the signals that a shell ignores in background jobs, because a client may not ignore them."""
    # Python itself ignores these two.
    for number in signal.valid_signals() - {signal.SIGPIPE, signal.SIGXFSZ}:
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)


def _abandon_modules(names: Sequence[str]) -> None:
    """Hides modules from the interpreter's shutdown. Freeing their objects would copy most of the server's memory."""
    import ctypes

    # A reference that is never released keeps them alive. The interpreter still empties `__main__`.
    modules = [sys.modules["__main__"], *(sys.modules.pop(name, None) for name in names)]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(modules))


def _skip_inherited_destructors() -> None:
    """Ends the process before the C++ destructors of the server's libraries, but after those of MPI and Horovod."""
    import ctypes

    libc = ctypes.CDLL(None)
    if hasattr(libc, "on_exit"):  # Only glibc has it. Exit handlers run in reverse order.
        libc.on_exit(libc._exit, None)
        libc["__cxa_atexit"](libc.fflush, None, None)


def _own_group(pid: int) -> None:
    with contextlib.suppress(OSError):
        os.setpgid(pid, pid)


def _kill(pid: int) -> None:
    """Kills a fork and the processes that it started. Those of torchrun are outside its process group."""
    import psutil

    descendants = []
    with contextlib.suppress(psutil.NoSuchProcess):
        descendants = psutil.Process(pid).children(recursive=True)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
    for process in descendants:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


def _parent(pid: int) -> int:
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:  # The client has ended, and this process will end too.
        return 1


def _join_namespaces(pid: int) -> None:
    """Moves this process into the emulated host in which process `pid` runs, if it runs in one."""
    for kind in ("net", "uts", "ipc", "mnt"):
        theirs = f"/proc/{pid}/ns/{kind}"
        if os.path.exists(theirs) and not os.path.samefile(theirs, f"/proc/self/ns/{kind}"):
            with open(theirs, "rb") as namespace:
                os.setns(namespace)
            platform._uname_cache = None  # type: ignore[attr-defined]  # It holds the server's host name.


def become(request: dict[str, Any], files: Sequence[int]) -> None:
    """Gives a fork the files, environment, directory and arguments of its client."""
    import multiprocessing.process

    import numpy

    _own_group(0)
    _skip_inherited_destructors()
    for number, file in enumerate(files[:3]):
        os.dup2(file, number)
        os.close(file)
    _join_namespaces(request["client"])
    environment = request["environment"]
    if files[3:]:
        environment["PMI_FD"] = str(files[3])
        os.set_inheritable(files[3], True)
    for number in request["ignored_signals"]:
        signal.signal(number, signal.SIG_IGN)
    os.getppid = lambda: _parent(request["client"])  # A rank watches for the end of the launcher's process.
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(request["cwd"])
    multiprocessing.process.ORIGINAL_DIR = request["cwd"]  # type: ignore[attr-defined]
    program = request["program"]
    sys.argv[:] = program
    numpy.random.seed()  # Otherwise all ranks would draw the same numbers.
    own_paths = [path for path in environment.get("PYTHONPATH", "").split(os.pathsep) if path]
    sys.path[:1] = [os.path.dirname(os.path.realpath(program[0])), *own_paths]


if __name__ == "__main__":
    if sys.argv[1] != "serve":
        client(sys.argv[2], sys.argv[3:], relays_signals=sys.argv[1] == "relay")
    become(*serve(sys.argv[2]))
    main = type(sys)("__main__")
    main.__file__ = os.path.abspath(sys.argv[0])
    sys.modules["__main__"] = main
    exec(compile(Path(sys.argv[0]).read_bytes(), sys.argv[0], "exec"), main.__dict__)
