"""Finds the files that a job has written on a host outside its working directory."""

from __future__ import annotations

import fnmatch
import itertools
import os
import re
import stat
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

from pushreduce.run.directory.entries import MARK_OF_CACHES, MARKS_OF_ENVIRONMENTS
from pushreduce.run.ssh.helper.files import entries_below, stamp_of
from pushreduce.run.ssh.helper.packages import CODE, DEPENDENCIES
from pushreduce.run.trainers.write_log import WriteLog

_MAX_ENTRIES = 20_000
"""The most entries that are searched for doubtful files below one path. A larger folder holds data."""
_OF_SYSTEM = ("/proc", "/sys", "/var/log", "/var/cache")
_OF_ALL_PROGRAMS = ("/", "/tmp", "/var/tmp", "/dev/shm", "~")
"""The folders in which a changed file is no sign of the script."""
_PARTS_OF_ENVIRONMENTS = ("bin", "lib", "lib64", "include", "share", "etc", "pkgs", "conda-meta")
_OF_TOOLS = (
    ".cache .*_cache __pycache__ site-packages dist-packages models--* datasets--* .locks torchinductor_* nltk_data "
    ".config .conda .nv .triton .keras .deepspeed .huggingface .kaggle .docker .wandb .*_history"
)
"""The patterns for the folders and files that hold caches, packages, and the settings and credentials of tools."""
_TEMPORARY_FILES = "*.lock *.tmp .tmp* *.incomplete .nfs* cache-*.arrow"
_NAME_OF_TOOL = re.compile("|".join(map(fnmatch.translate, _OF_TOOLS.split())))
_NAME_OF_TEMPORARY_FILE = re.compile("|".join(map(fnmatch.translate, _TEMPORARY_FILES.split())))


def written_outside(
    work: Path, agent: Path, log: WriteLog, named: Iterable[str], since_ns: int
) -> dict[str, Any]:
    """Returns the host's `OutsideFiles`.

    Args:
        agent: The agent's folder, into which a write to /dev/stdout leads.
        named: The paths in the command and its configuration files.
        since_ns: The host's time before the start.
    """
    work, agent = work.resolve(), agent.resolve()
    paths: defaultdict[str, set[Path]] = defaultdict(set)
    own = set()
    for entry in log.entries():
        path = Path(entry.path)
        paths[entry.kind].add(path)
        if entry.kind == "file" and (facts := _facts_of(path)) and facts.st_ctime_ns != entry.changed_ns:
            own.add(path)
    trees = {*paths["tree"], *_beside(work, agent)}
    in_trees = _changed((path for tree in trees for path in _at_and_below(tree)), since_ns)
    own.update(filter(_has_our_owner, in_trees))

    links = [entry for entry in entries_below(work) if entry.is_symlink() and entry.is_dir()]
    given = [work / os.path.expanduser(os.path.expandvars(name)) for name in named]
    roots = paths["argument"] | {Path(os.path.realpath(path)) for path in (*links, *given)}
    nearby = _changed(_candidates(paths["folder"], roots, work), since_ns)
    doubtful = {*in_trees, *filter(_has_our_owner, nearby)}

    results = _Results({work, agent, *paths["disposable"]})
    readable = {path for path in own if os.access(path, os.R_OK)}
    return {
        "files": {
            str(path): [stamp_of(path), _name_on_any_host(path, work)] for path in results.among(readable)
        },
        "doubtful": [str(path) for path in results.among((own | doubtful) - readable)],
        "is_complete": log.is_complete,
    }


def _beside(work: Path, agent: Path) -> Iterator[Path]:
    """Yields the further entries of the job's folder, which no other program uses, without other hosts' folders."""
    own = {work, agent, (work.parent / CODE).parent, work.parent / DEPENDENCIES}
    yield from set(work.parent.iterdir()) - own
    yield from (entry for entry in work.parents[1].iterdir() if not os.path.isdir(entry / agent.name))


def _candidates(folders: Collection[Path], roots: Collection[Path], work: Path) -> Iterator[Path]:
    """Yields the entries directly in `folders`, and those at and below `roots`."""
    shared = {Path(os.path.realpath(os.path.expanduser(name))) for name in _OF_ALL_PROGRAMS}
    for folder in set(folders) - shared:
        if os.path.isdir(folder) and os.access(folder, os.R_OK):
            yield from folder.iterdir()
    # The agents of all hosts that share this disk write beside their working directories.
    jobs = work.parents[1]
    for root in set(roots) - shared:
        entries = itertools.islice(_at_and_below(root), _MAX_ENTRIES)
        yield from (path for path in entries if not (jobs.is_relative_to(root) and path.is_relative_to(jobs)))


class _Results:
    """Tells results from caches, temporary files and the files below some excluded paths."""

    def __init__(self, excluded: Collection[Path]) -> None:
        self._excluded = {*excluded, *map(Path, _OF_SYSTEM)}
        self._is_excluded = cache(self._is_or_is_in_excluded_folder)

    def among(self, files: Iterable[Path]) -> list[Path]:
        return sorted(
            path
            for path in files
            if not (_NAME_OF_TEMPORARY_FILE.match(path.name) or self._is_excluded(path))
        )

    def _is_or_is_in_excluded_folder(self, path: Path) -> bool:
        if path == path.parent:
            return False
        if path in self._excluded or _NAME_OF_TOOL.match(path.name) or self._is_excluded(path.parent):
            return True
        # A volume may itself be an environment, so only that environment's own folders are left out.
        if any(os.path.exists(path.parent / mark) for mark in MARKS_OF_ENVIRONMENTS):
            return path.name in _PARTS_OF_ENVIRONMENTS
        return os.path.exists(path.parent / MARK_OF_CACHES)


def _name_on_any_host(path: Path, work: Path) -> str:
    """Returns a name that is equal on all hosts for the files that the same statement of a script writes."""
    home = Path.home().resolve()
    if path.is_relative_to(work.parents[1]):
        return os.path.relpath(path, work)
    return f"~/{path.relative_to(home)}" if path.is_relative_to(home) else str(path)


def _at_and_below(root: Path) -> Iterator[Path]:
    return itertools.chain([root], entries_below(root))


def _changed(paths: Iterable[Path], since_ns: int) -> list[Path]:
    return [path for path in paths if (facts := _facts_of(path)) and facts.st_ctime_ns >= since_ns]


def _has_our_owner(path: Path) -> bool:
    facts = _facts_of(path)
    return facts is not None and facts.st_uid == os.geteuid()


def _facts_of(path: Path) -> os.stat_result | None:
    """Returns the status of a regular file, and None for anything else, such as a link to another's file."""
    try:
        facts = path.lstat()
    except OSError:
        return None  # The file has gone, or the job cannot have written it.
    return facts if stat.S_ISREG(facts.st_mode) else None
