"""Starts programs as forks of a server that has already imported the third-party libraries, but not pushreduce or MPI.

Importing torch and a trainer takes many CPU seconds in every rank of every test. So a small client starts instead
(`warm_client.py`), which passes its arguments, environment and file descriptors to the server and exits as the fork
does. From the first import of pushreduce on, including MPI and Horovod, the fork behaves like a cold start.

- `warm` gives the command of a client, and `with_warm_workers` turns the scripts under `pushreduce run` into clients.
- A fork has torch from its first line, so a patch that needs the import of torch itself takes no effect.
- With `TRAINER_VARIABLES`, a fork also has the libraries of Hugging Face, which stay hidden until it imports one.
- All forks share one hash seed, and the server's OMP_NUM_THREADS and HF_DATASETS_CACHE. A program that sets another
  hash seed, or any other option of the interpreter, starts cold.
- To save time, a fork collects garbage less often, and does not take the server's libraries apart when it exits.

If a client runs on an emulated host, its fork joins that host's namespaces. The server kills a fork whose client is
gone. To suspend a program, use `fork_of`. As a program, this module is the server, which runs until
its standard input ends.
"""

from __future__ import annotations

import atexit
import builtins
import compileall
import contextlib
import fcntl
import gc
import importlib
import io
import json
import os
import platform
import runpy
import select
import selectors
import shlex
import shutil
import signal
import site
import socket
import subprocess
import sys
import tempfile
import weakref
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

from experiments.harness import warm_client
from experiments.harness.checkout import ROOT
from experiments.harness.hidden_packages import HiddenPackages
from experiments.harness.warm_client import (
    BASIC,
    COLD,
    FACTS,
    HASH_SEED,
    WITH_TRAINERS,
    read_by_python,
    read_by_trainers,
)

if TYPE_CHECKING:
    import psutil

IMPORTED = (
    "torch._dynamo torch.utils.tensorboard torch.utils.data torchvision sklearn.datasets scipy.stats matplotlib.pyplot "
    "torch.distributed.run tqdm yaml PIL.Image psutil"
).split()
"""The modules that the server imports. None of them loads MPI or starts a thread."""
TRAINERS = (
    "transformers.trainer transformers.models.gpt2.modeling_gpt2 transformers.models.llama.modeling_llama "
    "transformers.models.auto.tokenization_auto accelerate peft datasets"
).split()
"""The further modules for programs that use a trainer. Lightning is not among them, because its import reads RANK."""
TRAINER_PACKAGES = {"huggingface_hub", *(name.partition(".")[0] for name in TRAINERS)}
TRAINER_VARIABLES = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
"""The server imports `TRAINERS` with these, so only a program that has them too can use that work."""
SHARED = "WARM_START_FOLDER"
"""If this environment variable names a folder, all processes use one server there.

The first one that needs it starts it. It runs until no process can write to the named pipe `stdin` in that folder.
"""
_FIRST_VARIABLES = dict(os.environ)
"""The environment before any test has changed it, since the server outlasts the test that starts it."""
_SYS_PIDFD_OPEN = 434
_MAX_FILES = 253
"""The most descriptors that Linux passes in one message."""
NUM_OBJECTS_PER_COLLECTION = 100_000
"""The garbage collector's threshold. With Python's own, it takes a quarter of the time of a large import."""
_ALWAYS_FINALISED = {"__main__", *sys.stdlib_module_names}


def are_possible() -> bool:
    """Returns whether warm starts work. With a GPU they do not, because an import may start CUDA before the fork."""
    import torch

    return COLD not in os.environ and not torch.cuda.is_available()


def warm(program: Sequence[str], *, relays_signals: bool = False) -> list[str]:
    """Returns the command that runs `program` (the arguments of Python) from a warm start.

    Args:
        relays_signals: whether the stop signals reach the program. By default they kill it along with its client.
    """
    role = "relay" if relays_signals else "run"
    return [sys.executable, "-I", "-S", warm_client.__file__, role, _server(), *program]


def with_warm_workers(variables: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables with a PYTHONPATH under which `pushreduce run` starts its script warm, if possible."""
    if not are_possible():
        return dict(variables)
    folders = [variables.get("PYTHONPATH", os.environ.get("PYTHONPATH")), _server()]
    return {**variables, "PYTHONPATH": os.pathsep.join(filter(None, folders))}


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


def fork_of(client: psutil.Process) -> psutil.Process:
    """Returns the process that runs a client's program. For any other process, it returns that one."""
    import psutil

    match client.cmdline():
        case [_, "-I", "-S", warm_client.__file__, _, folder, *_]:
            return psutil.Process(int(os.readlink(os.path.join(folder, f"fork_of_{client.pid}"))))
    return client


@cache
def _server() -> str:
    """Returns the folder of a running server. Unless that is shared, it ends with this process."""
    if SHARED not in os.environ:
        folder = tempfile.mkdtemp(prefix="warm-")
        atexit.register(shutil.rmtree, folder)
        atexit.register(_end_server, _start_server(folder, subprocess.PIPE))
        return folder
    folder = os.environ[SHARED]
    with open(os.path.join(folder, "stdin"), "rb") as stdin, open(os.path.join(folder, "lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not os.path.exists(os.path.join(folder, BASIC)):
            _start_server(folder, stdin.fileno())
    return folder


def _start_server(folder: str, stdin: int) -> subprocess.Popen[bytes]:
    variables = _FIRST_VARIABLES | TRAINER_VARIABLES
    variables |= {"PYTHONPATH": "", "PYTHONHASHSEED": HASH_SEED, "OMP_NUM_THREADS": "1"}
    variables["HF_DATASETS_CACHE"] = os.path.join(folder, "datasets")
    # scikit-learn imports pyarrow where that is installed, and the allocator of pyarrow would start a thread.
    variables["JE_ARROW_MALLOC_CONF"] = "background_thread:false"
    settings = {"trainers": read_by_trainers(variables), "python": read_by_python(variables)}
    Path(folder, FACTS).write_text(json.dumps({"programs": os.path.dirname(sys.executable), **settings}))
    # `run --ssh` would report the bytecode as a file that the script has written.
    compileall.compile_file(shutil.copy(warm_client.__file__, Path(folder, "sitecustomize.py")), quiet=1)
    server = subprocess.Popen(
        [sys.executable, "-m", __name__, folder],
        cwd=ROOT,
        env=variables,
        stdin=stdin,
        stdout=subprocess.PIPE,
        start_new_session=True,
    )
    assert server.stdout is not None
    with server.stdout:
        assert server.stdout.readline() == b"ready\n"
    return server


def _end_server(server: subprocess.Popen[bytes]) -> None:
    try:
        server.communicate(timeout=10)
    except subprocess.TimeoutExpired:
        server.kill()


def prepare(folder: str) -> socket.socket:
    """Imports the libraries, and splits into one process for each socket. It returns that socket in both."""
    os.chdir(folder)
    _heed_signals()
    libraries: dict[str, ModuleType] = {}
    atexit.register(_abandon_modules, libraries)  # The first function to be registered is the last to run.
    gc.set_threshold(NUM_OBJECTS_PER_COLLECTION)
    for name in list(sys.modules):
        if name.partition(".")[0] in ("experiments", "sitecustomize"):  # A program may have its own.
            del sys.modules[name]
    libraries |= _import(IMPORTED)
    basic, with_trainers = (_listen(os.path.join(folder, name)) for name in (BASIC, WITH_TRAINERS))
    if os.fork():
        with_trainers.close()
        os.write(1, b"ready\n")
        return basic
    basic.close()
    if 0 in select.select([0, with_trainers.fileno()], [], [])[0]:  # No program has needed the trainers.
        os._exit(0)
    libraries |= _import(TRAINERS)
    HiddenPackages(TRAINER_PACKAGES)
    return with_trainers


def _import(names: Sequence[str]) -> dict[str, ModuleType]:
    """Imports modules, and returns all loaded ones that a fork need not finalise."""
    for name in names:
        importlib.import_module(name)
    assert len(os.listdir("/proc/self/task")) == 1, "a fork has none of the other threads"
    assert "libmpi" not in Path("/proc/self/maps").read_text()
    # Taking torch's operators apart and summing up its compiler's times would be most of the work of a short fork.
    for finaliser in weakref.finalize._registry:  # type: ignore[attr-defined]
        finaliser.atexit = False
    atexit.unregister(sys.modules["torch._dynamo.utils"].dump_compile_times)
    # Otherwise every fork spends a second on garbage collection when it exits. The package itself must stay unimported.
    runpy.run_path(str(ROOT / "src/pushreduce/frozen_objects.py"))["freeze_objects"]()
    return {
        name: each for name, each in sys.modules.items() if name.partition(".")[0] not in _ALWAYS_FINALISED
    }


def _listen(address: str) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(address)
    listener.listen(64)
    return listener


class _Fork(NamedTuple):
    """A running program, as the server sees it."""

    pid: int
    client: socket.socket
    pidfd: int
    is_worker: bool
    """Whether it runs under `pushreduce run`, which sends its signals to a script's process group and no further."""

    def relay(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(-self.pid if self.is_worker else self.pid, number)

    def kill(self) -> None:
        if self.is_worker:
            self.relay(signal.SIGKILL)
        else:
            _kill_with_descendants(self.pid)

    def close(self) -> None:
        self.client.close()
        os.close(self.pidfd)


def serve(listener: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Forks on every request. It returns only in a fork, with the request and its file descriptors."""
    selector = selectors.DefaultSelector()
    selector.register(0, selectors.EVENT_READ)
    selector.register(listener, selectors.EVENT_READ)
    forks: set[_Fork] = set()
    while True:
        for key, _ in selector.select():
            if key.fileobj == 0:
                for fork in forks:
                    _kill_with_descendants(fork.pid)
                os._exit(0)
            elif key.fileobj is listener:
                connection, _ = listener.accept()
                message, files, _, _ = socket.recv_fds(connection, 1 << 20, _MAX_FILES)
                if not message:  # The client has been killed.
                    connection.close()
                    continue
                request = json.loads(message)
                pid = os.fork()
                if pid == 0:
                    for each in (selector, listener, connection, *forks):
                        each.close()
                    return request, files
                _own_group(pid)
                for file in files:
                    os.close(file)
                forks.add(fork := _Fork(pid, connection, _open_pidfd(pid), request["role"] == "worker"))
                selector.register(fork.client, selectors.EVENT_READ, fork)
                selector.register(fork.pidfd, selectors.EVENT_READ, fork)
            elif (fork := key.data) in forks:  # Otherwise the fork was already handled in this pass.
                if key.fileobj is fork.client:
                    if relayed := fork.client.recv(1):
                        fork.relay(relayed[0])
                        continue
                    fork.kill()  # The client is gone.
                forks.remove(fork)
                selector.unregister(fork.client)
                selector.unregister(fork.pidfd)
                _report_end(fork)


def _report_end(fork: _Fork) -> None:
    """Sends a fork's exit code to its client, if that is still there."""
    _, status = os.waitpid(fork.pid, 0)
    with contextlib.suppress(OSError):
        fork.client.send(str(os.waitstatus_to_exitcode(status)).encode())
        # Closing it with a signal unread would reset the connection before the client has read the code.
        fork.client.shutdown(socket.SHUT_RD)
        while fork.client.recv(1):
            pass
    fork.close()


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


def _abandon_modules(libraries: Mapping[str, ModuleType]) -> None:
    """Hides modules from the interpreter's shutdown. Freeing their objects would copy most of the server's memory."""
    import ctypes

    # A reference that is never released keeps them alive. The interpreter still empties `__main__`.
    modules = [sys.modules["__main__"], libraries, *(sys.modules.pop(name, None) for name in libraries)]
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


def _kill_with_descendants(pid: int) -> None:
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
    """Gives a fork the files, environment and directory of its client."""
    import multiprocessing.process

    import numpy
    import torch

    _own_group(0)
    link = Path(f"fork_of_{request['client']}")  # The fork is still in the server's folder.
    link.unlink(missing_ok=True)
    link.symlink_to(str(os.getpid()))
    _skip_inherited_destructors()
    _move_files(files, request["files"])
    _join_namespaces(request["client"])
    for number in request["ignored_signals"]:
        signal.signal(number, signal.SIG_IGN)
    os.getppid = lambda: _parent(request["client"])  # A rank watches for the end of the launcher's process.
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["cwd"])
    os.umask(request["umask"])
    multiprocessing.process.ORIGINAL_DIR = request["cwd"]  # type: ignore[attr-defined]
    tempfile.tempdir = None
    sys.executable = request["python"]
    _reopen_stdout()
    # Otherwise all ranks would draw the same numbers.
    numpy.random.seed()
    torch.default_generator.seed()


def _move_files(files: Sequence[int], numbers: Sequence[int]) -> None:
    """Gives the received descriptors the numbers that they have in the client."""
    above_all = [fcntl.fcntl(file, fcntl.F_DUPFD, max(numbers) + 1) for file in files]
    for file in files:
        os.close(file)
    for file, number in zip(above_all, numbers, strict=True):
        os.dup2(file, number)
        os.close(file)


def _reopen_stdout() -> None:
    """Gives the standard output the buffering that a new interpreter would choose."""
    is_unbuffered = bool(os.environ.get("PYTHONUNBUFFERED"))
    sys.stdout = sys.__stdout__ = io.TextIOWrapper(  # type: ignore[misc]
        open(1, "wb", buffering=0 if is_unbuffered else -1, closefd=False),  # noqa: SIM115
        sys.stdout.encoding,
        sys.stdout.errors,
        line_buffering=os.isatty(1) and not is_unbuffered,
        write_through=is_unbuffered,
    )


def run_as_main(program: Sequence[str], server_folder: str) -> None:
    """Does what the interpreter does with these arguments, from the import of `sitecustomize` on."""
    main = sys.modules["__main__"] = sys.modules["__mp_main__"] = ModuleType("__main__")
    vars(main)["__builtins__"] = builtins
    sys.orig_argv[:] = [sys.executable, *program]
    first, *rest = program
    sys.argv[:] = [first, *rest[1:]] if first in ("-c", "-m") else program
    # The first entry is the server's own. Its folder would make the fork a client again.
    given = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    own = [os.path.abspath(path) for path in given if path not in ("", server_folder)]
    sys.path[:] = dict.fromkeys([*own, *sys.path[1:]])
    site.execsitecustomize()
    if first == "-m":
        sys.path.insert(0, os.getcwd())
        runpy._run_module_as_main(rest[0])  # type: ignore[attr-defined]
    elif first == "-c":
        sys.path.insert(0, "")
        exec(compile(rest[0], "<string>", "exec", dont_inherit=True), vars(main))
    else:
        sys.path.insert(0, os.path.dirname(os.path.realpath(first)))
        main.__file__ = os.path.abspath(first)
        try:
            exec(compile(Path(first).read_bytes(), main.__file__, "exec", dont_inherit=True), vars(main))
        finally:
            # A file's output precedes its traceback. The interpreter ignores a closed stream here too.
            with contextlib.suppress(OSError, ValueError):
                sys.stdout.flush()


if __name__ == "__main__":
    _folder = sys.argv[1]
    _request, _files = serve(prepare(_folder))
    become(_request, _files)
    run_as_main(_request["program"], _folder)
