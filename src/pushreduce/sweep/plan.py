"""Reads the file of a sweep, and expands it into runs."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, product
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from pushreduce.communication.simulated.cluster.model import load_cluster_model
from pushreduce.settings.error_text import listed
from pushreduce.settings.file import load_values

MAX_RUNS = 10_000
_LAUNCHERS = {
    "mpirun": ("-np",),
    "horovodrun": ("-np",),
    "torchrun": ("--standalone", "--no-python", "--nproc-per-node"),
}
"""The words with which each launcher takes the number of ranks of any program."""
_RESERVED = {"seed", "run_dir", "resume", "auto_resume", "dry_run", "evaluate", "join", "help"}
"""The training options that a sweep sets itself, or with which a run would not train to its end."""
_MAX_NAME_BYTES = 200

_Count = Annotated[int, Meta(ge=1)]
_Scalar = bool | int | float | str | None


class _Placement(Struct, forbid_unknown_fields=True):
    cluster: str | None = None
    num_ranks: _Count | None = None
    num_hosts: _Count | None = None
    ranks_per_host: _Count | None = None


class _Part(_Placement):
    """What the whole file, a group or a variant says about its runs."""

    options: str = ""
    grid: dict[str, Annotated[list[_Scalar | list[float]], Meta(min_length=1)]] = {}


class _File(_Part):
    seeds: Annotated[tuple[Annotated[int, Meta(ge=0, lt=2**32)], ...], Meta(min_length=1)] = (0,)
    variants: dict[str, str | _Part] = {}
    groups: dict[str, str | _Part] = {}
    settings: str | None = ""
    launcher: str | None = None
    baseline: str | None = None
    target: float | None = None


@dataclass(frozen=True)
class Run:
    """One training run of a sweep."""

    folder: Path
    group: str
    variant: str
    seed: int
    options: tuple[str, ...]
    """The training options, without the seed and the directory."""
    num_ranks: int
    cluster: Path | None = None
    """The file of the simulated cluster, or None for real ranks."""
    ranks_per_host: int | None = None
    launcher: tuple[str, ...] = ()
    """The words that start the real ranks."""

    @property
    def key(self) -> tuple[str, str, int]:
        return self.group, self.variant, self.seed

    @property
    def path(self) -> Path:
        name = re.sub(r"[^\w.+-]+", "-", f"{self.group}-{self.variant}-seed{self.seed}")
        return self.folder / name.lstrip("-.")

    @property
    def arguments(self) -> list[str]:
        """The arguments of `pushreduce` that start a new run, in a directory that has yet to be added."""
        options = [*self.options, "--seed", str(self.seed)]
        if self.cluster is None:
            return ["train", *options]
        ranks = ["--num-workers", str(self.num_ranks), "--ranks-per-host", str(self.ranks_per_host)]
        return ["simulate", "--cluster", str(self.cluster), *ranks, "--", *options]


@dataclass(frozen=True)
class Plan:
    """All runs of a sweep, and how they are compared."""

    runs: list[Run]
    """Seeds are the outer loop, so that an incomplete table already has all variants."""
    folder: Path
    """The folder of the runs and the results."""
    working_directory: Path
    """The folder to which the paths in the options are relative."""
    baseline: str | None
    target: float | None

    @property
    def clock(self) -> str:
        """The name of the runs' time, for headings."""
        return "Simulated time" if self.runs[0].cluster else "Training time"

    def choose(
        self, groups: Sequence[str] = (), variants: Sequence[str] = (), seeds: Sequence[int] = ()
    ) -> list[Run]:
        """Returns the runs that have these names and seeds. An empty choice means all. Raises ValueError."""
        runs = self.runs
        for field, names in (("group", groups), ("variant", variants), ("seed", seeds)):
            known = list(dict.fromkeys(getattr(run, field) for run in runs))
            if unknown := [name for name in names if name not in known]:
                raise ValueError(f"{unknown[0]!r} is not among the {field}s: choose from {known}")
            runs = [run for run in runs if not names or getattr(run, field) in names]
        return runs


def read_content(path: Path) -> Any:
    """Returns the unchecked content of a sweep's file. Raises a one-line ValueError."""
    return load_values(_NoFields, path, kind="sweep file")


@dataclass
class _NoFields:
    """Makes `load_values` leave all names as they are written."""


def make_plan(content: Any, path: Path, folder: Path) -> Plan:
    """Returns the runs that the `content` of the file at `path` describes. Raises a one-line ValueError."""
    try:
        file = msgspec.convert(content, _File)
    except msgspec.ValidationError as error:
        raise ValueError(f"{path}: {error}: see `pushreduce sweep --help` for the keys") from error
    here = path.absolute().parent
    try:
        runs = list(_runs(file, here, folder.absolute()))
        _check_together(runs, file.baseline)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error
    return Plan(runs, folder.absolute(), here, file.baseline, file.target)


def values_of(options: Sequence[str]) -> dict[str, list[str]]:
    """Returns the words that follow each option, by its name with underscores. The last of repeated ones counts."""
    values: dict[str, list[str]] = {}
    current: list[str] = []
    for word in options:
        if not word.startswith("--"):
            current.append(word)
            continue
        flag, equals, value = word.partition("=")
        name = _name_of(flag)
        current = ["false"] if name.startswith("no_") else [value] if equals else []
        values[name.removeprefix("no_")] = current
    return {name: words or ["true"] for name, words in values.items()}


def _name_of(flag: str) -> str:
    return flag.lstrip("-").lower().replace("-", "_")


def _runs(file: _File, here: Path, folder: Path) -> Iterator[Run]:
    # Each group compares the variants, so the file's grid divides the groups unless it is all there is to compare.
    groups = _expanded(file.groups, file.grid if file.variants else {})
    variants = _expanded(file.variants, {} if file.variants else file.grid)
    if len(file.seeds) * len(groups) * len(variants) > MAX_RUNS:
        raise ValueError(f"there are more than {MAX_RUNS:,} runs: divide the sweep")
    if file.settings == "":
        file.settings = "settings.yaml" if (here / "settings.yaml").is_file() else None
    common = ["--settings", str(here / file.settings)] if file.settings else []
    placed = []
    for (group, of_group), (variant, of_variant) in product(groups, variants):
        parts = [file, of_group.part, of_variant.part]
        options = [*common, *(word for part in parts for word in _words(part.options))]
        placement = {
            name: value
            for part in parts
            for name in _Placement.__struct_fields__
            if (value := getattr(part, name)) is not None
        }
        for flag, value in (*of_group.point, *of_variant.point):
            name = _name_of(flag)
            if name in placement or name in values_of(options):
                raise ValueError(f"{flag} is in a grid, and is also given elsewhere: remove one")
            if name in _Placement.__struct_fields__:
                placement[name] = value
            else:
                options += _option(name, value)
        if reserved := sorted(_RESERVED & values_of(options).keys()):
            remedy = "list them under `seeds`" if reserved[0] == "seed" else "remove it"
            raise ValueError(
                f"a sweep takes no --{reserved[0].replace('_', '-')} among its options: {remedy}"
            )
        where = _place(msgspec.convert(placement, _Placement), file.launcher, here)
        placed.append((group, variant or "default", tuple(options), where))
    for seed, (group, variant, words, where) in product(file.seeds, placed):
        yield Run(folder, group, variant, seed, words, **where)


@dataclass(frozen=True)
class _Cell:
    """A group or a variant at one point of its grids."""

    part: _Part
    point: list[tuple[str, Any]]


def _expanded(parts: dict[str, str | _Part], common_grid: dict[str, Any]) -> list[tuple[str, _Cell]]:
    cells: list[tuple[str, _Cell]] = []
    for name, content in (parts or {"": ""}).items():
        part = _Part(options=content) if isinstance(content, str) else content
        axes = [
            [(flag, value) for value in values] for flag, values in (*common_grid.items(), *part.grid.items())
        ]
        for point in islice(product(*axes), MAX_RUNS + 1 - len(cells)):
            labels = [f"{flag.lstrip('-')} {' '.join(_texts(value))}" for flag, value in point]
            cells.append((", ".join(filter(None, [name, *labels])), _Cell(part, list(point))))
    return cells


def _words(options: str) -> list[str]:
    try:
        words = shlex.split(options.replace("\xa0", " "))  # Text from a web page has no-break spaces.
    except ValueError as error:
        raise ValueError(f"{options!r} cannot be split into words ({error}): correct its quotes") from error
    if words and not words[0].startswith("--"):
        raise ValueError(f"{options!r} does not start with an option: write it as in --algorithm NAME")
    return words


def _texts(value: Any) -> list[str]:
    if isinstance(value, list):
        return [text for each in value for text in _texts(each)]
    if isinstance(value, float):
        return [str(value).removesuffix(".0")]
    return [str(value).lower() if isinstance(value, bool) else str(value)]


def _option(name: str, value: Any) -> list[str]:
    flag = name.replace("_", "-")
    if isinstance(value, bool):
        return [f"--{flag}" if value else f"--no-{flag}"]
    return [f"--{flag}", *_texts(value)]


def _place(given: _Placement, launcher: str | None, here: Path) -> dict[str, Any]:
    """Returns the fields of a `Run` that say where it trains."""
    if given.cluster is None:
        if given.num_ranks is None or given.num_hosts or given.ranks_per_host:
            raise ValueError(
                "give `cluster` to simulate, or else `num_ranks` without `num_hosts` and `ranks_per_host`"
            )
        program, *words = shlex.split(launcher or "") or ["mpirun"]
        if (counting := _LAUNCHERS.get(Path(program).name)) is None:
            raise ValueError(
                f"{program} is not a launcher: choose {listed(_LAUNCHERS, 'or')}, or give `cluster`"
            )
        if {"-n", "-np", "--num-proc", "--nproc-per-node"} & {word.partition("=")[0] for word in words}:
            raise ValueError(
                "the launcher gets its number of ranks from `num_ranks`: remove it from `launcher`"
            )
        return {"num_ranks": given.num_ranks, "launcher": (program, *counting, str(given.num_ranks), *words)}
    if launcher is not None:
        raise ValueError("`cluster` simulates the runs, but `launcher` starts real ranks: remove one")
    if given.num_ranks and given.num_hosts:
        raise ValueError("`num_ranks` and `num_hosts` both give the size of a run: remove one")
    model = load_cluster_model(here / given.cluster)
    ranks_per_host = given.ranks_per_host or model.ranks_per_host
    num_ranks = given.num_ranks or (given.num_hosts or model.num_hosts) * ranks_per_host
    return {"num_ranks": num_ranks, "cluster": here / given.cluster, "ranks_per_host": ranks_per_host}


def _check_together(runs: list[Run], baseline: str | None) -> None:
    if len({run.cluster is None for run in runs}) > 1:
        raise ValueError("virtual and real times cannot be compared: give all runs a `cluster`, or none")
    if baseline is not None and baseline not in (
        variants := list(dict.fromkeys(run.variant for run in runs))
    ):
        raise ValueError(f"the baseline {baseline} is not one of the variants: choose from {variants}")
    by_name: dict[str, Run] = {}
    for run in runs:
        if len(run.path.name.encode()) > _MAX_NAME_BYTES or not f"{run.group}{run.variant}".isprintable():
            raise ValueError(f"{run.key} is too long or not printable, so it cannot name a folder: change it")
        # Some file systems ignore case.
        if (other := by_name.setdefault(run.path.name.lower(), run)) is not run:
            raise ValueError(
                f"{other.key} and {run.key} would both use {run.path.name}: rename or remove one"
            )
