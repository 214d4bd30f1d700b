"""Notices what a process of the script writes outside the working directory, so that `run --ssh` can fetch it.

Python's audit events show its own file operations. The usual writers in C++ and Rust raise none, and are patched.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from pushreduce import patches
from pushreduce.communication.runtime import audit_events
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.run.trainers.write_log import LOG_VARIABLE, WORK_VARIABLE, Entry, Kind, WriteLog

_NATIVE_WRITERS = {
    "torch.serialization:_open_zipfile_writer_file.__init__": "name",
    "torch.jit:RecursiveScriptModule.save": "f",
    "torch.jit:ScriptModule.save": "f",
    "torch.export:save": "f",
    "safetensors:serialize_file": "filename",
    "pyarrow.parquet.core:ParquetWriter.__init__": "where",
    "h5py:File.__init__": "name",
}
"""The functions that open a file in compiled code, with the name of their second parameter, which is its path."""
_WRITING = os.O_WRONLY | os.O_RDWR
_TEMPORARY_FOLDERS = ("/tmp", "/var/tmp", "/dev/shm")
_VARIABLE_OF_CACHE = re.compile(r".+_CACHE(_DIR|_HOME|_PATH)?|TORCH_EXTENSIONS_DIR")
_CACHES_IN_HOMES = {
    "HF_HOME": (
        "hub",
        "datasets",
        "modules",
        "xet",
        "assets",
        "metrics",
        "evaluate",
        "token",
        "stored_tokens",
    ),
    "TORCH_HOME": ("hub",),
}
"""The libraries' own entries in the folders that these variables name. Users also point them at a whole volume."""
_WORD_OF_SHELL = re.compile(r""""([^"]*)"|'([^']*)'|([^\s"'<>|&;()]+)""")


def install() -> None:
    """Starts to fill the log, if this process belongs to a host that has one."""
    if LOG_VARIABLE not in os.environ:
        return
    writes = _Writes(WriteLog(Path(os.environ[LOG_VARIABLE])), os.environ[WORK_VARIABLE])
    if has_agent():
        writes.note("disposable", os.path.dirname(client().assignment.socket))
    handlers: dict[str, Callable[..., None]] = {
        "open": writes.on_open,
        "os.truncate": writes.on_write,
        "sqlite3.connect": writes.on_write,
        "os.rename": writes.on_rename,
        "os.link": writes.on_rename,
        "os.mkdir": writes.on_mkdir,
        "tempfile.mkstemp": writes.on_temporary,
        "tempfile.mkdtemp": writes.on_temporary,
        "subprocess.Popen": writes.on_program,
        "os.system": writes.on_shell,
    }
    audit_events.handle(handlers)
    for target, parameter in _NATIVE_WRITERS.items():
        patches.install_until_exit(target, partial(writes.on_native_writer, parameter))


class _Writes:
    """Turns the events of one process into entries of the log."""

    def __init__(self, log: WriteLog, work: str) -> None:
        self._log = log
        self._work = work
        self._noted: set[tuple[Kind, str]] = set()

    def on_open(self, path: object, _mode: object, flags: int) -> None:
        if flags & _WRITING:
            self.on_write(path)

    def on_write(self, path: object, *_: object) -> None:
        if isinstance(path, str | bytes | os.PathLike):  # Any other is a descriptor or an open file.
            self.note("file", os.fsdecode(path))

    def on_native_writer(
        self, parameter: str, original: Callable[..., Any], /, *arguments: Any, **keywords: Any
    ) -> Any:
        self.on_write(arguments[1] if len(arguments) > 1 else keywords.get(parameter))
        return original(*arguments, **keywords)

    def on_rename(self, source: str | bytes, destination: str | bytes, *_: object) -> None:
        is_folder = os.path.isdir(source) and not os.path.islink(source)
        self.note("tree" if is_folder else "file", os.fsdecode(destination), replaces_link=True)

    def on_mkdir(self, path: str | bytes, *_: object) -> None:
        self.note("folder", os.fsdecode(path))

    def on_temporary(self, path: str | bytes) -> None:
        """Notes a path from `tempfile`, unless the script has chosen the folder, where it may be meant to stay."""
        name = os.fsdecode(path)
        if os.path.dirname(name) in (*_TEMPORARY_FOLDERS, os.environ.get("TMPDIR", "").rstrip("/")):
            self.note("disposable", name)

    def on_shell(self, command: str | bytes) -> None:
        self.on_program(None, ["sh", "-c", command], None)

    def on_program(self, _executable: object, command: Sequence[Any], folder: Any, *_: object) -> None:
        """Notes the paths that a program gets, because its own writes are not seen unless it is written in Python."""
        program, *words = map(os.fsdecode, command)
        if program.endswith("sh") and words[:1] == ["-c"]:
            words = ["".join(parts) for line in words[1:] for parts in _WORD_OF_SHELL.findall(line)]
        # Other programs may write into a folder that this one only creates.
        only_creates = "mkdir" in (os.path.basename(program), *words)
        for word in words:
            name = os.path.expanduser(
                os.path.expandvars(word.rpartition("=")[2] if word[:1] == "-" else word)
            )
            path = os.path.join(os.fsdecode(folder or ""), name)
            self.note("argument" if only_creates or os.path.exists(path) else "tree", path)

    def note(self, kind: Kind, name: str, *, replaces_link: bool = False) -> None:
        """Adds a path to the log, unless it is there, or leads into the working directory."""
        try:
            folder, last = os.path.split(name)
            path = os.path.join(os.path.realpath(folder), last) if replaces_link else os.path.realpath(name)
        except FileNotFoundError, ValueError:
            return  # The current directory is deleted or the name is no path, which the write itself will report.
        if (kind, path) in self._noted or _is_within(path, self._work) or path == str(self._log.path):
            return
        if cache := next((cache for cache in self._caches() if _is_within(path, cache)), None):
            kind, path = "disposable", cache
        if (kind, path) not in self._noted:
            self._log.add(Entry(kind, path, _changed_ns(path)))
            self._noted.add((kind, path))

    def _caches(self) -> Iterator[str]:
        """Yields the caches that the variables name now. Scripts and libraries set them while they run."""
        for variable in list(os.environ):
            for name in _CACHES_IN_HOMES.get(variable, ()):
                yield _real_path_in(variable, name)
            if _VARIABLE_OF_CACHE.fullmatch(variable):
                path = _real_path_in(variable)
                # A whole volume or home holds results too.
                is_volume = path.count("/") == 1 and "cache" not in path
                if not (is_volume or _is_within(self._work, path)):
                    yield path


def _real_path_in(variable: str, name: str = "") -> str:
    return os.path.realpath(os.path.join(os.path.expanduser(os.environ.get(variable, "")), name))


def _is_within(path: str, folder: str) -> bool:
    return path == folder or path.startswith(f"{folder}/")


def _changed_ns(path: str) -> int:
    try:
        return os.lstat(path).st_ctime_ns
    except OSError:
        return 0  # The file is new, or its write is about to fail.
