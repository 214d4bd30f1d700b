"""Expands the file of a sweep into runs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice, product
from pathlib import Path
from typing import Any, NamedTuple

from pushreduce.communication.simulated.cluster.model import load_cluster_model
from pushreduce.research.sweep.file import PLACEMENT, Given, Part, Place, SweepFile, name_of
from pushreduce.settings.error_text import listed
from pushreduce.settings.spelling import meant_name
from pushreduce.workloads.workload_spec import Metric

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


@dataclass(frozen=True)
class Origin:
    """The lines of a sweep's file from which a run comes."""

    place: Place
    """The line of its variant, or else of its group or of the shared options."""
    of_options: Mapping[str, Place]
    """The line that gives each of its options, by name."""

    def place_of(self, message: str) -> Place:
        """Returns the line of the first of the run's options that an error names, or else `place`."""
        names = (name_of(flag).removeprefix("no_") for flag in re.findall(r"--[\w-]+", message))
        return next((self.of_options[name] for name in names if name in self.of_options), self.place)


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
    origin: Origin = field(compare=False)
    cluster: Path | None = None
    """The file of the simulated cluster, or None for real ranks."""
    ranks_per_host: int | None = None
    straggler_slowness: float | None = None
    launcher: tuple[str, ...] = ()
    """The words that start the real ranks."""

    @property
    def key(self) -> tuple[str, str, int]:
        return self.group, self.variant, self.seed

    @property
    def title(self) -> str:
        """The names of its group and its variant, as in the table."""
        return ": ".join(filter(None, [self.group, self.variant]))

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
        if self.straggler_slowness is not None:
            ranks += ["--straggler-slowness", str(self.straggler_slowness)]
        return ["simulate", "--cluster", str(self.cluster), *ranks, "--", *options]


class Axis(NamedTuple):
    """A grid over the numbers of one setting."""

    name: str
    values: dict[str, float]
    """Each number, by the name of the group or variant that it alone would make."""


@dataclass(frozen=True)
class Plan:
    """All runs of a sweep, and how they are compared."""

    runs: list[Run]
    """Seeds are the outer loop, so that an incomplete table already has all variants."""
    folder: Path
    """The folder of the runs and the results."""
    working_directory: Path
    """The folder to which the paths in the options are relative."""
    file: SweepFile

    @property
    def baseline(self) -> str | None:
        return None if self.file.baseline is None else self.file.baseline.value

    @property
    def target(self) -> float | None:
        return None if self.file.target is None else self.file.target.value

    @property
    def axis(self) -> Axis | None:
        """The file's own grid, if it lists numbers for a single setting."""
        if len(grid := self.file.shared.grid) != 1:
            return None
        ((flag, values),) = grid.items()
        if any(type(given.value) not in (int, float) for given in values):
            return None
        return Axis(name_of(flag), {_label(flag, given.value): given.value for given in values})

    def headline_among(self, metrics: Sequence[Metric]) -> Metric:
        """Returns the one of a run's metrics by which the sweep compares.

        Raises:
            ValueError: if the file names another one, or gives its target in another unit.
        """
        headline = metrics[0]
        if (asked := self.file.metric) is not None:
            by_name = {name: metric for metric in metrics for name in (metric.name, metric.title)}
            if (name := meant_name(asked.value, by_name)) not in by_name:
                titles = listed([metric.title for metric in metrics], "or")
                raise asked.place.error(
                    f"a run has no metric `{name}`: choose {titles}, or add it with build_metrics() in a "
                    "--dataset FILE.py"
                )
            headline = by_name[name]
        if self.file.target is not None and self.file.is_target_in_percent and headline.unit != "%":
            raise self.file.target.place.error(
                f"the target is in percent, but {headline.title} has no such unit: give a plain number"
            )
        return headline

    @property
    def clock(self) -> str:
        """The name of the runs' time, for headings."""
        return "Simulated time" if self.runs[0].cluster else "Training time"

    def choose(
        self, groups: Sequence[str] = (), variants: Sequence[str] = (), seeds: Sequence[int] = ()
    ) -> list[Run]:
        """Returns the runs that have these names and seeds. An empty choice means all. Raises ValueError."""
        runs = self.runs
        for kind, names in (("group", groups), ("variant", variants), ("seed", seeds)):
            known = list(dict.fromkeys(getattr(run, kind) for run in runs))
            if unknown := [name for name in names if name not in known]:
                raise ValueError(f"{unknown[0]!r} is not among the {kind}s: choose from {known}")
            runs = [run for run in runs if not names or getattr(run, kind) in names]
        return runs


def make_plan(file: SweepFile, folder: Path) -> Plan:
    """Returns the runs that a file describes, which train in `folder`. Raises a ValueError that names a line."""
    here = file.path.absolute().parent
    runs = list(_runs(file, here, folder.absolute()))
    _check_together(runs, file.baseline)
    return Plan(runs, folder.absolute(), here, file)


def values_of(options: Sequence[str]) -> dict[str, list[str]]:
    """Returns the words that follow each option, by its name with underscores. The last of repeated ones counts."""
    values: dict[str, list[str]] = {}
    current: list[str] = []
    for word in options:
        if not word.startswith("--"):
            current.append(word)
            continue
        flag, equals, value = word.partition("=")
        name = name_of(flag)
        current = ["false"] if name.startswith("no_") else [value] if equals else []
        values[name.removeprefix("no_")] = current
    return {name: words or ["true"] for name, words in values.items()}


def _runs(file: SweepFile, here: Path, folder: Path) -> Iterator[Run]:
    # Each group compares the variants, so the file's grid divides the groups unless it is all there is to compare.
    grid = file.shared.grid
    groups = _expanded(file.groups, grid if file.variants else {})
    variants = _expanded(file.variants, {} if file.variants else grid)
    seeds = file.seeds.value
    if len(seeds) * len(groups) * len(variants) > MAX_RUNS:
        raise ValueError(f"{file.path}: there are more than {MAX_RUNS:,} runs: divide the sweep")
    if len(set(seeds)) < len(seeds):
        raise file.seeds.place.error("a seed is listed twice: remove one")
    settings = _settings_option(file, here)
    placed = []
    for group, variant in product(groups, variants):
        parts = [part for part in (file.shared, group.part, variant.part) if part is not None]
        options, placement = _combined(settings, parts, [*group.point, *variant.point])
        origin = _origin(options, parts)
        if reserved := sorted(_RESERVED & origin.of_options.keys()):
            remedy = "list them under `seeds`" if reserved[0] == "seed" else "remove it"
            raise origin.of_options[reserved[0]].error(
                f"a sweep takes no --{reserved[0].replace('_', '-')} among its options: {remedy}"
            )
        where = _where(placement, file.launcher, here, origin.place) | {"origin": origin}
        placed.append((group.name, variant.name or "default", tuple(word.value for word in options), where))
    for seed, (group_name, variant_name, words, where) in product(seeds, placed):
        yield Run(folder, group_name, variant_name, seed, words, **where)


def _origin(options: Sequence[Given[str]], parts: Sequence[Part]) -> Origin:
    """Returns the origin of a run with these options, which come from the whole file and any further `parts`."""
    shared, *named = parts
    place = named[-1].place if named else shared.options[0].place if shared.options else shared.place
    flags = [word for word in options if word.value.startswith("--")]
    return Origin(place, {name_of(flag.partition("=")[0]).removeprefix("no_"): line for flag, line in flags})


def _settings_option(file: SweepFile, here: Path) -> list[Given[str]]:
    default = "settings.yaml" if (here / "settings.yaml").is_file() else None
    name, place = file.settings or Given(default, file.shared.place)
    return [Given("--settings", place), Given(str(here / name), place)] if name else []


def _combined(
    first_options: Sequence[Given[str]], parts: Sequence[Part], point: Sequence[tuple[str, Given[Any]]]
) -> tuple[list[Given[str]], dict[str, Given[Any]]]:
    """Returns the options and the placement of a run. Later parts override earlier ones."""
    options = [*first_options, *(word for part in parts for word in part.options)]
    placement = {name: given for part in parts for name, given in part.placement.items()}
    for flag, given in point:
        name = name_of(flag)
        if name in placement or name in values_of([word.value for word in options]):
            raise given.place.error(f"{flag} is in a grid, and is also given elsewhere: remove one")
        if name in PLACEMENT:
            placement[name] = given
        else:
            options += [Given(word, given.place) for word in _option(name, given.value)]
    return options, placement


class _Cell(NamedTuple):
    """A group or a variant at one point of its grids. It has no part if the file names none."""

    name: str
    part: Part | None
    point: Sequence[tuple[str, Given[Any]]]


def _expanded(parts: Mapping[str, Part], common_grid: Mapping[str, list[Given[Any]]]) -> list[_Cell]:
    cells: list[_Cell] = []
    named: Mapping[str, Part | None] = parts or {"": None}
    for name, part in named.items():
        grids = (*common_grid.items(), *(part.grid.items() if part else ()))
        axes = [[(flag, given) for given in values] for flag, values in grids]
        for point in islice(product(*axes), MAX_RUNS + 1 - len(cells)):
            labels = [_label(flag, given.value) for flag, given in point]
            cells.append(_Cell(", ".join(filter(None, [name, *labels])), part, point))
    return cells


def _label(flag: str, value: Any) -> str:
    return f"{flag.lstrip('-')} {' '.join(_texts(value))}"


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


def _where(
    placement: Mapping[str, Given[Any]], launcher: Given[list[str]] | None, here: Path, place: Place
) -> dict[str, Any]:
    """Returns the fields of a `Run` that say where it trains. An error about a missing key names `place`."""
    if "cluster" not in placement:
        return _on_real_ranks(placement, launcher, place)
    if launcher is not None:
        raise launcher.place.error(
            "`cluster` simulates the runs, but `launcher` starts real ranks: remove one"
        )
    if "num_ranks" in placement and "num_hosts" in placement:
        raise placement["num_hosts"].place.error(
            "`num_ranks` and `num_hosts` both give the size of a run: remove one"
        )
    values = {name: given.value for name, given in placement.items()}
    cluster = here / values["cluster"]
    try:
        model = load_cluster_model(cluster)
    except ValueError as error:
        raise placement["cluster"].place.error(str(error)) from error
    ranks_per_host = values.get("ranks_per_host", model.ranks_per_host)
    return {
        "num_ranks": values.get("num_ranks", values.get("num_hosts", model.num_hosts) * ranks_per_host),
        "cluster": cluster,
        "ranks_per_host": ranks_per_host,
        "straggler_slowness": values.get("straggler_slowness"),
    }


def _on_real_ranks(
    placement: Mapping[str, Given[Any]], launcher: Given[list[str]] | None, place: Place
) -> dict[str, Any]:
    if "straggler_slowness" in placement:
        raise placement["straggler_slowness"].place.error(
            "`straggler_slowness` needs a simulated `cluster`: give one, or slow a real rank down with "
            "--emulated-rank-slowness"
        )
    if placement.keys() != {"num_ranks"}:
        place = next((given.place for name, given in placement.items() if name != "num_ranks"), place)
        raise place.error(
            "give `cluster` to simulate, or else `num_ranks` without `num_hosts` and `ranks_per_host`"
        )
    command, place = launcher or Given([], place)
    program, *words = command or ["mpirun"]
    if (counting := _LAUNCHERS.get(Path(program).name)) is None:
        raise place.error(
            f"{program} is not a launcher: choose {listed(_LAUNCHERS, 'or')}, or give `cluster`"
        )
    if {"-n", "-np", "--num-proc", "--nproc-per-node"} & {word.partition("=")[0] for word in words}:
        raise place.error("the launcher gets its number of ranks from `num_ranks`: remove it from `launcher`")
    num_ranks = placement["num_ranks"].value
    return {"num_ranks": num_ranks, "launcher": (program, *counting, str(num_ranks), *words)}


def _check_together(runs: list[Run], baseline: Given[str] | None) -> None:
    variants = list(dict.fromkeys(run.variant for run in runs))
    if baseline is not None and baseline.value not in variants:
        raise baseline.place.error(
            f"the baseline {baseline.value} is not one of the variants: choose from {variants}"
        )
    by_name: dict[str, Run] = {}
    for run in runs:
        place = run.origin.place
        if (run.cluster is None) != (runs[0].cluster is None):
            raise place.error("virtual and real times cannot be compared: give all runs a `cluster`, or none")
        if len(run.path.name.encode()) > _MAX_NAME_BYTES or not run.title.isprintable():
            raise place.error(
                f"{run.title!r} is too long or not printable, so it cannot name a folder: change it"
            )
        # Some file systems ignore case.
        if (other := by_name.setdefault(run.path.name.lower(), run)) is not run:
            raise place.error(
                f"{other.title!r} and {run.title!r} would both use {run.path.name}: rename or remove one"
            )
