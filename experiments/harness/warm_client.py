"""The process that stands in for a fork of the server in `warm_start.py`, and exits as the fork does.

    python -I -S warm_client.py run FOLDER PROGRAM ...    a stop signal kills the fork
    python -I -S warm_client.py relay FOLDER PROGRAM ...  a stop signal reaches the fork

A copy of this file is the `sitecustomize` of the server's folder. With that folder on PYTHONPATH, each process of a
script under `pushreduce run` becomes a client before the script starts. The agents remain ordinary processes.

This file imports only the standard library, because a client may run without site-packages.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence

COLD = "PUSHREDUCE_TEST_COLD"
"""If this environment variable is set, all starts are cold."""
FACTS = "facts.json"
"""The file in the server's folder with the folder of its Python and the variables that its imports have read."""
BASIC, WITH_TRAINERS = "basic", "with_trainers"
"""The sockets in the server's folder. The forks from the second also have the libraries of Hugging Face."""
HASH_SEED = "0"
"""The hash seed of all forks, which is also the one that `pushreduce run` gives a script by default."""
_SET_IN_FORKS = ("PYTHONPATH", "PYTHONUNBUFFERED")
_READ_BY_TRAINERS = ("HF_", "HUGGING", "TRANSFORMERS_", "DATASETS_", "XDG_CACHE_HOME")
_STOP_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)


def read_by_trainers(variables: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that the libraries of Hugging Face read when they are imported.

    It leaves out the cache of `datasets`, because the server's temporary one is as good as that of a test run.
    """
    names = {name for name in variables if name.startswith(_READ_BY_TRAINERS)} - {"HF_DATASETS_CACHE"}
    return {name: variables[name] for name in names}


def read_by_python(variables: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that only a new interpreter obeys. Any hash seed suits a program that asks for none."""
    own = {name: value for name, value in variables.items() if name.startswith("PYTHON")}
    return {"PYTHONHASHSEED": HASH_SEED} | {name: own[name] for name in own.keys() - _SET_IN_FORKS}


def _socket_for(folder: str, program: Sequence[str]) -> str | None:
    """Returns the socket whose forks can run the arguments of Python as this process would, if there is one."""
    with open(os.path.join(folder, FACTS), "rb") as file:
        server = json.load(file)
    if (
        COLD in os.environ
        or not program
        or (program[0].startswith("-") and program[0] not in ("-c", "-m"))
        or os.path.dirname(sys.executable) != server["programs"]
        or read_by_python(os.environ) != server["python"]
    ):
        return None
    suits_trainers = read_by_trainers(os.environ) == server["trainers"]
    return os.path.join(folder, WITH_TRAINERS if suits_trainers else BASIC)


def _inherited_files() -> list[int]:
    """Returns the standard streams and any further descriptors, such as the connection to MPICH's launcher."""
    # The listing includes its own descriptor, which has been closed since.
    names = [name for name in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{name}")]
    if "PMI_FD" in os.environ:
        # That launcher also leaks the earlier ranks' pipes, which are too many to pass.
        names = [name for name in names if name in ("0", "1", "2", os.environ["PMI_FD"])]
    return [int(name) for name in names if os.get_inheritable(int(name))]


def hand_over(folder: str, program: Sequence[str], role: str) -> None:
    """Has a fork run `program`, and exits with its exit code or signal. It returns only if the start must be cold.

    Args:
        role: "run" or "relay" as above, or "worker" under `pushreduce run`, which signals whole process groups.
    """
    if (address := _socket_for(folder, program)) is None:
        return
    files = _inherited_files()
    ignored = [number for number in signal.valid_signals() if signal.getsignal(number) == signal.SIG_IGN]
    request = {
        "python": sys.executable,
        "program": list(program),
        "role": role,
        "files": files,
        "cwd": os.getcwd(),
        "umask": os.umask(0),
        "environment": dict(os.environ),
        "ignored_signals": ignored,
        "client": os.getpid(),
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(address)
        socket.send_fds(connection, [json.dumps(request).encode()], files)
        for file in files:  # A process that waits for their end should wait only for the fork.
            os.close(file)
        if role != "run":
            for number in _STOP_SIGNALS:
                signal.signal(number, lambda received, _: _relay(connection, received))
        code = int(connection.recv(16) or b"1")
    if code < 0:
        with contextlib.suppress(OSError):  # SIGKILL has no handler to reset.
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def _relay(connection: socket.socket, number: int) -> None:
    with contextlib.suppress(OSError):  # The fork has ended, and its exit code is on its way.
        connection.send(bytes([number]))


if __name__ == "__main__":
    hand_over(sys.argv[2], sys.argv[3:], role=sys.argv[1])
    os.execv(sys.executable, [sys.executable, *sys.argv[3:]])
elif __name__ == "sitecustomize" and "pushreduce.run.trainers.hooks" in sys.modules:
    # The `sitecustomize` of `pushreduce run` has installed its hooks, and now runs the one that it hides.
    hand_over(os.path.dirname(__file__), sys.orig_argv[1:], role="worker")
