"""The settings of a run: those of the run as a whole, and a section for every component that has some.

Which algorithms and workloads there are, their catalogues say; so the class with all sections is made when it is
asked for (`settings_class`), and what is registered before that is in it.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields, make_dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

import tyro

from pushreduce import algorithms, workloads
from pushreduce._compat.formats.settings import migrate_settings
from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.settings import file as settings_file
from pushreduce.settings import section
from pushreduce.settings.section import OnlyWith, Section, SettingsError, SharedSection, leaves
from pushreduce.training.settings.emulation import EmulationSettings
from pushreduce.training.settings.optimizer import OptimizerSettings
from pushreduce.training.settings.training import TrainingSettings
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.workload_spec import WorkloadSpec


@dataclass(frozen=True)
class Settings(Section):
    """All settings of a run; those of `settings_class()` have a section for each algorithm and workload, too."""

    algorithm: str = algorithms.DEFAULT
    """How workers keep together."""
    worker: Literal["process", "host"] = "process"
    """What counts as one worker: every process, or a host, whose processes average gradients."""
    seed: int = 0
    """Of the initial model, the shards, the order of samples and the augmentation."""
    run_dir: str | None = None
    """Directory of this run; default: runs/DATASET-ALGORITHM-TIME."""
    resume: bool = False
    """Go on from the newest checkpoint in run_dir, with the settings saved there; options override them."""
    trace: bool = False
    """Record every event of the algorithm, for scripts/replay."""
    evaluate: str | None = None
    """Evaluate this model file (model.pt of a run, with the settings saved beside it) and exit."""
    data: DataSettings = field(default_factory=DataSettings)
    optimizer: OptimizerSettings = field(default_factory=OptimizerSettings)
    training: TrainingSettings = field(default_factory=TrainingSettings)
    emulation: EmulationSettings = field(default_factory=EmulationSettings)

    INTERVALS: ClassVar = {"seed": "[0, 4294967296)"}

    @property
    def of_algorithm(self) -> Any:
        """The settings of the algorithm that trains, shared ones included; None: it has none."""
        settings = algorithms.spec(self.algorithm).settings
        if settings is None:
            return None
        own = _names_of(settings)
        return settings(**{name: value for name, value in leaves(self) if name in own})

    @property
    def of_workload(self) -> Any:
        """The section of the workload that the data set belongs to; None: it has none."""
        return getattr(self, workloads.spec(self.data.dataset).name, None)

    def for_workers(self, num_workers: int) -> Settings:
        """With the algorithm's defaults given that depend on the run."""
        spec, optimizer = algorithms.spec(self.algorithm), self.optimizer
        if spec.defaults_of_run is None:
            return self
        momentum = optimizer.momentum if optimizer.optimizer == "sgd" and optimizer.nesterov else 0.0
        values = spec.defaults_of_run(self.of_algorithm, num_workers, momentum)
        return replace(self, **{spec.section: replace(getattr(self, spec.section), **values)})

    def check(self) -> None:
        if (own := self.of_algorithm) is not None:
            own.check()  # what contradicts a shared setting is in no section by itself
        if self.resume and self.run_dir is None:
            raise SettingsError("--resume needs the directory of the run to go on with: add --run-dir")
        if self.resume and self.trace:
            raise SettingsError("a trace begins with the run and cannot go on: add --no-trace")
        if self.evaluate is not None and (self.resume or self.run_dir is not None or self.trace):
            raise SettingsError("--evaluate does not train: remove --resume, --run-dir and --trace")
        if self.trace and self.training.autocast == "float16":
            raise SettingsError(
                "a trace does not tell which steps --autocast float16 leaves out: add --no-trace or take bfloat16"
            )
        if self.training.compile and self.emulation.emulated_step_seconds > 0:
            raise SettingsError(
                "--emulated-step-seconds passes layer by layer, and a compiled model has no layers: add --no-compile"
            )
        if self.optimizer.warmup_epochs > self.training.epochs:
            raise SettingsError(
                f"--warmup-epochs {self.optimizer.warmup_epochs} is longer than the run of {self.training.epochs} "
                "epochs: shorten it or raise --epochs"
            )


def settings_class() -> type[Settings]:
    """`Settings` with a section for every algorithm and workload that is registered now."""
    return _settings_class(tuple(algorithms.specs().values()), tuple(workloads.specs().values()))


def run_settings(**values: Any) -> Settings:
    """The settings of a run: `values` by the names of fields and sections, defaults for the rest; not checked."""
    return settings_class()(**values)


def load(path: Path) -> Settings:
    """The settings in the file at `path`, which may have the format of an earlier release.

    Raises:
        SettingsError: the file cannot be read, or does not hold settings of a run.
    """
    return settings_file.load_dataclass(
        settings_class(), path, kind="settings file", migrate=migrate_settings
    )


def check(settings: Settings) -> None:
    """Refuses values out of range, settings that contradict each other and settings that would be ignored.

    Raises:
        SettingsError: the first thing found.
    """
    section.check(settings, only_with())


def only_with() -> list[OnlyWith]:
    """Which settings have an effect with which algorithms and data sets, as their catalogues say."""
    algorithms_of: dict[str, list[str]] = {}
    for each in algorithms.specs().values():
        for name in _names_of(each.settings) if each.settings is not None else ():
            algorithms_of.setdefault(name, []).append(each.name)
    rules = [OnlyWith((name,), "algorithm", tuple(names)) for name, names in algorithms_of.items()]
    among_hosts = tuple(each.name for each in algorithms.specs().values() if each.among_hosts)
    rules.append(OnlyWith(("worker",), "algorithm", among_hosts))
    datasets_of: dict[str, list[str]] = {}
    for workload in workloads.specs().values():
        for name, datasets in workload.uses.items():
            datasets_of.setdefault(name, []).extend(datasets)
        if workload.settings is not None:  # what it says itself of its data sets is narrower
            stricter = {name for rule in workload.settings.ONLY_WITH for name in rule.names}
            names = tuple(name for name in _names_of(workload.settings) if name not in stricter)
            rules.append(OnlyWith(names, "dataset", workload.datasets))
    rules += [OnlyWith((name,), "dataset", tuple(datasets)) for name, datasets in datasets_of.items()]
    return rules


def all_rules() -> list[OnlyWith]:
    """`only_with()`, and the sections' own."""
    return [*only_with(), *(rule for each in section.sections(run_settings()) for rule in each.ONLY_WITH)]


def _names_of(section_class: type[Section]) -> tuple[str, ...]:
    return tuple(item.name for item in fields(section_class))  # type: ignore[arg-type]  # a dataclass


@lru_cache
def _settings_class(
    algorithm_specs: tuple[AlgorithmSpec, ...], workload_specs: tuple[WorkloadSpec, ...]
) -> type[Settings]:
    names = tuple(spec.name for spec in algorithm_specs)
    described = "; ".join(f"{spec.name}: {spec.summary}" for spec in algorithm_specs)
    datasets = tuple(name for spec in workload_specs for name in spec.datasets)
    dataset = _choice(datasets, "; ".join(spec.summary for spec in workload_specs))
    data = make_dataclass(
        "DataSettings",
        [("dataset", dataset, field(default=datasets[0]))],
        bases=(DataSettings,),
        frozen=True,
        namespace={"__doc__": DataSettings.__doc__},
    )
    own_sections: dict[str, type[Section]] = {}
    for spec in algorithm_specs:
        if spec.settings is not None:
            own_sections |= _sections_of(spec.section, spec.settings)
    own_sections |= {spec.name: spec.settings for spec in workload_specs if spec.settings is not None}
    made: type[Settings] = make_dataclass(
        "RunSettings",
        [
            ("algorithm", _choice(names, described), field(default=algorithms.DEFAULT)),
            ("data", data, field(default_factory=data)),
            *((name, each, field(default_factory=each)) for name, each in own_sections.items()),
        ],
        bases=(Settings,),
        frozen=True,
        namespace={"__doc__": Settings.__doc__},
    )
    seen: set[str] = set()
    for name, _ in leaves(made()):
        if name in seen:
            raise ValueError(f"two sections have a setting {name}, and options have no section: rename one")
        seen.add(name)
    return made


def _sections_of(name: str, settings: type[Section]) -> dict[str, type[Section]]:
    """Those that an algorithm's settings are in a run, by name: each `SharedSection`, and one of what is its own."""
    shared = [each for each in settings.__mro__ if SharedSection in each.__bases__]
    if not shared:
        return {name: settings}
    found: dict[str, type[Section]] = {each.SECTION: each for each in shared}  # type: ignore[attr-defined]
    elsewhere = [item for each in shared for item in fields(each)]
    if len(elsewhere) < len(_names_of(settings)):
        found[name] = make_dataclass(
            settings.__name__,
            [(item.name, ClassVar[Any], item.default) for item in elsewhere],
            bases=(settings,),
            frozen=True,
            namespace={"__doc__": settings.__doc__},
        )
    return found


def _choice(names: tuple[str, ...], help_text: str) -> Any:
    """The type of a setting with these values; its help goes with it, since a made class has no docstrings."""
    return Annotated[Literal[names], tyro.conf.arg(help=help_text)]
