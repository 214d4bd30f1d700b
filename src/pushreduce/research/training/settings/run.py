"""The settings of a run: those of the run as a whole, and one section for every component that has settings.

Algorithms and workloads can be registered at run time, so `settings_class` creates the class with all sections on
demand.
"""

from __future__ import annotations

import reprlib
from dataclasses import asdict, dataclass, field, fields, make_dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, ClassVar, Literal

from pushreduce import algorithms, workloads
from pushreduce.algorithms.auto.candidates import SCALED, WHITENED
from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.research.training.settings import known_elsewhere
from pushreduce.research.training.settings.migrations import migrate_settings
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.research.training.settings.training import EmulationSettings, TrainingSettings
from pushreduce.settings import file as settings_file
from pushreduce.settings import section, yaml_text
from pushreduce.settings.format_version import FORMAT_KEY, with_format
from pushreduce.settings.section import OnlyWith, Section, SettingsError, SharedSection, leaves
from pushreduce.settings.spelling import is_python_file
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.workload_spec import WorkloadSpec


@dataclass(frozen=True)
class Settings(Section):
    """All settings of a run. The subclass from `settings_class()` adds a section for each algorithm and workload."""

    algorithm: str = algorithms.DEFAULT
    """The training algorithm."""
    worker: Literal["process", "host"] = "process"
    """The unit that counts as one worker: each process, or each host, whose processes then average their gradients."""
    seed: int = 0
    """The seed of the initial model, the shards, the order of samples and the augmentation."""
    run_dir: str | None = None
    """The directory of this run. The default is runs/DATASET-ALGORITHM-TIME."""
    resume: bool = False
    """Resume from the newest checkpoint in --run-dir, with the settings saved there. Options override them."""
    allow_other_data: bool = field(default=False, kw_only=True)
    """Resume although the data differs from that of the checkpoint, as after you have added some. It is not saved."""
    trace: bool = False
    """Record every event of the algorithm, for `pushreduce replay`."""
    evaluate: str | None = None
    """Evaluate this model file and exit. Give the model.pt of a run, whose settings are saved next to it."""
    join: str | None = field(default=None, kw_only=True)
    """Train with hosts that come and go, of which this lists a few, as in node0,node1,node2. Start the same command on
    each host by itself, at any time, with the job's secret in PUSHREDUCE_SECRET. It needs --algorithm
    streaming, which auto then means.
    """
    dry_run: bool = field(default=False, kw_only=True)
    """Show how the run would start, take a few steps to estimate its memory, traffic and time, and save nothing."""
    data: DataSettings = field(default_factory=DataSettings)
    optimizer: OptimizerSettings = field(default_factory=OptimizerSettings)
    training: TrainingSettings = field(default_factory=TrainingSettings)
    emulation: EmulationSettings = field(default_factory=EmulationSettings)

    INTERVALS: ClassVar[dict[str, str]] = {"seed": "[0, 4294967296)"}
    ADVICE: ClassVar[dict[str, str]] = known_elsewhere.ADVICE
    CHOICES: ClassVar[dict[str, str]] = {"dataset": "choose the kind of data with --recipe or --dataset"}

    @property
    def of_algorithm(self) -> Any:
        """The settings of the chosen algorithm, including shared ones, or None if it has no settings."""
        settings = None if self.chooses_settings else algorithms.spec(self.algorithm).settings
        if settings is None:
            return None
        own = _names_of(settings)
        return settings(**{name: value for name, value in leaves(self) if name in own})

    @property
    def chooses_settings(self) -> bool:
        """Whether the algorithm is auto, forecast or streaming, which a run replaces by its choice."""
        return self.algorithm in algorithms.SELF_CHOOSING

    @property
    def meant_algorithm(self) -> str:
        """The name of the algorithm, which is streaming if auto comes with a request for local steps."""
        return algorithms.meant_by(
            self.algorithm, dict(leaves(self)), needs_local_steps=self.join is not None
        )

    @property
    def _needs_local_steps(self) -> bool:
        return self.join is not None or self.training.fsdp

    @property
    def of_workload(self) -> Any:
        """The section of the data set's workload, or None if it has no settings."""
        return getattr(self, workloads.spec(self.data.dataset).name, None)

    @property
    def has_host_workers(self) -> bool:
        """Whether the options make each host one worker."""
        return self.worker == "host" or self.training.fsdp

    @property
    def wants_own_pace(self) -> bool:
        """Whether --pace own is given."""
        return dict(leaves(self))["pace"] == "own"

    @property
    def outer_of_auto(self) -> str:
        """The outer step that `streaming` is to use."""
        given: str = dict(leaves(self))["outer"]
        return SCALED if given == "none" else given

    @property
    def may_share_data(self) -> bool:
        """Whether any rank may train on any batch. A trace is replayed with each rank's own shard."""
        return self.data.has_like_shards and not self.trace

    def for_workers(self, num_workers: int) -> Settings:
        """Returns a copy in which the algorithm's defaults that depend on the run are filled in."""
        spec = algorithms.spec(self.algorithm)
        optimizer = self.optimizer
        if spec.defaults_of_run is None:
            return self
        momentum = optimizer.momentum if optimizer.optimizer == "sgd" and optimizer.nesterov else 0.0
        values = spec.defaults_of_run(self.of_algorithm, num_workers, momentum)
        return replace(self, **{spec.section: replace(getattr(self, spec.section), **values)})

    def check(self) -> None:
        if (own := self.of_algorithm) is not None:
            own.check()  # Only this object has both the algorithm's own settings and the shared ones.
        if self.chooses_settings and self.outer_of_auto not in (SCALED, WHITENED):
            raise SettingsError(
                f"--algorithm {self.algorithm} has no --outer {self.outer_of_auto}: give {SCALED} or {WHITENED}, or "
                "name another algorithm"
            )
        if problem := algorithms.problem_with_forecast(
            self.algorithm, dict(leaves(self)), needs_local_steps=self._needs_local_steps
        ):
            raise SettingsError(problem)
        takes_own_model = workloads.spec(self.data.dataset) in (workloads.images.SPEC, workloads.own.SPEC)
        if is_python_file(self.data.model) and not takes_own_model:
            raise SettingsError(
                f"--dataset {self.data.dataset} has models of its own: remove --model {self.data.model}, or give "
                "images or a FILE.py as --dataset"
            )
        if self.join is not None:
            self._check_join()
        if self.optimizer.global_batch_size is not None:
            self._check_global_batch()
        elif getattr(self.of_algorithm, "only_worker", None) is not None:
            raise SettingsError(
                "--only-worker has no effect without --global-batch-size: give it the value None"
            )
        if self.resume and self.run_dir is None:
            raise SettingsError("--resume needs the directory of the run: add --run-dir")
        if self.dry_run and (self.resume or self.join is not None or self.evaluate is not None):
            raise SettingsError(
                "--dry-run tries a new run on fixed hosts: remove --resume, --join and --evaluate"
            )
        if self.resume and self.trace:
            raise SettingsError("a trace must start with the run and cannot be resumed: add --no-trace")
        if self.evaluate is not None and (self.resume or self.run_dir is not None or self.trace):
            raise SettingsError("--evaluate does not train: remove --resume, --run-dir and --trace")
        if self.trace and self.training.autocast == "float16":
            raise SettingsError(
                "a trace does not record which steps --autocast float16 skips: add --no-trace or use bfloat16"
            )
        if self.trace and self.optimizer.optimizer == "muon":
            raise SettingsError(
                "Muon rounds to bfloat16, so the float64 oracle cannot replay its trace: add --no-trace or use adamw"
            )
        if self.training.compile and self.emulation.emulated_step_seconds > 0:
            raise SettingsError(
                "--emulated-step-seconds sleeps layer by layer, but a compiled model has no layers: add --no-compile"
            )
        if self.training.fsdp:
            self._check_sharding()
        if self.optimizer.warmup_epochs > self.training.epochs and self.training.max_steps is None:
            raise SettingsError(
                f"--warmup-epochs {self.optimizer.warmup_epochs} is longer than the run of {self.training.epochs} "
                "epochs: shorten it or raise --epochs"
            )

    def _refuse_own_shards(self, other_option: str) -> None:
        """Refuses an option with which any rank may get any sample. The user may never have typed --shards own."""
        if self.data.shards == "own":
            raise SettingsError(
                f"{other_option} would mix the shards from build_shards() of {self.data.dataset}: remove it, or give "
                "--shards iid"
            )

    def _check_global_batch(self) -> None:
        self._refuse_own_shards("--global-batch-size")
        unsupported = {
            "--accumulation-steps": self.optimizer.accumulation_steps > 1,
            "--fsdp": self.training.fsdp,
            "--shards dirichlet": self.data.shards == "dirichlet",
            "--shard-proportions": self.data.shard_proportions is not None,
            "--trace": self.trace,
        }
        if given := [name for name, is_given in unsupported.items() if is_given]:
            raise SettingsError(
                f"{given[0]} does not work with the divided batches of --global-batch-size: remove one of them"
            )

    def _check_join(self) -> None:
        self._refuse_own_shards("--join")
        if not self.chooses_settings and getattr(self.of_algorithm, "pace", None) != "own":
            remedy = "--pace own" if getattr(self.of_algorithm, "is_lean", False) else "--algorithm streaming"
            raise SettingsError(f"hosts can --join only Local SGD at their own pace: add {remedy}")
        if not self.may_share_data:
            raise SettingsError(
                "with --join, any host may get any batch: remove --shards, --shard-proportions and --trace"
            )
        if self.optimizer.ema_decay is not None:
            raise SettingsError(
                "a host that joins late would lack the moving average: remove --ema-decay or --join"
            )
        if self.training.max_steps is not None and self.optimizer.global_batch_size is None:
            raise SettingsError(
                "hosts that come and go have no common steps: replace --max-steps by --epochs"
            )

    def _check_sharding(self) -> None:
        if not self.chooses_settings and (
            problem := algorithms.problem_with_sharding(self.algorithm, self.of_algorithm)
        ):
            raise SettingsError(problem)
        unsupported = {
            "--ema-decay": self.optimizer.ema_decay is not None,
            "--autocast float16": self.training.autocast == "float16",
            "--channels-last": self.training.channels_last,
            "--compile": self.training.compile,
            "--trace": self.trace,
            "--load-in-4bit": getattr(self.of_workload, "load_in_4bit", False),
        }
        if given := [name for name, is_given in unsupported.items() if is_given]:
            raise SettingsError(
                f"{given[0]} does not work with the sharded model of --fsdp: remove one of them"
            )


def settings_class() -> type[Settings]:
    """Returns a subclass of `Settings` with a section for every registered algorithm and workload."""
    return _settings_class(tuple(algorithms.specs().values()), tuple(workloads.specs().values()))


def run_settings(**values: Any) -> Settings:
    """Returns unchecked settings with the given fields and sections, and defaults for the others."""
    return settings_class()(**values)


def load(path: Path) -> Settings:
    """Returns the settings in the file at `path`, which may have the format of an earlier release.

    Raises:
        SettingsError: if the file cannot be read, or does not hold the settings of a run.
    """
    return from_text(settings_file.read_text(path, "settings file"), str(path))


def load_without_plugin(path: Path) -> Settings:
    """Loads a settings file for a command that needs only the run's model.

    Unlike in `load`, the default algorithm stands in for a plug-in.
    """

    def migrate(content: Any) -> Any:
        content = migrate_settings(content)
        if not isinstance(content, dict):
            return content  # The caller reports it.
        name = str(content.get("algorithm", algorithms.DEFAULT))
        of_plugin = () if name in algorithms.BUILT_IN else ("algorithm", name.replace("-", "_"))
        return {key: value for key, value in content.items() if key not in of_plugin}

    return settings_file.load_dataclass(settings_class(), path, kind="settings file", migrate=migrate)


def from_text(text: str, source: str) -> Settings:
    """Returns the settings in a YAML text, as `load` does for a file.

    The text can choose among the installed algorithms, but cannot name code.
    """
    content = settings_file.values_from_yaml(settings_class(), text, source=source, migrate=migrate_settings)
    name = content.get("algorithm") if isinstance(content, dict) else None
    if isinstance(name, str) and name not in algorithms.BUILT_IN:
        if name not in algorithms.names():
            raise SettingsError(
                f"{source}: algorithm must be one of {', '.join([*algorithms.names(), *algorithms.SELF_CHOOSING])}, "
                f"but is {reprlib.repr(name)}: {algorithms.PLUGIN_ADVICE}"
            )
        algorithms.spec(name)  # This adds its section to the class.
    return settings_file.dataclass_from_yaml(settings_class(), text, source=source, migrate=migrate_settings)


def to_text(settings: Settings) -> str:
    """Returns a run's settings file. It omits the sections of unused plug-ins, so that it loads without them."""
    content = asdict(settings)
    for name in algorithms.specs().keys() - {*algorithms.BUILT_IN, settings.algorithm}:
        content.pop(algorithms.spec(name).section, None)
    return yaml_text.dump(with_format(content))


def check(settings: Settings) -> None:
    """Refuses values out of range, settings that contradict each other and settings that would be ignored.

    Raises:
        SettingsError: for the first mistake that is found.
    """
    section.check(settings, only_with())


def only_with() -> list[OnlyWith]:
    """Returns the rules, derived from the registries, that tie settings to algorithms and data sets."""
    algorithms_of: dict[str, list[str]] = {}
    for spec in algorithms.specs().values():
        for name in _names_of(spec.settings) if spec.settings is not None else ():
            algorithms_of.setdefault(name, []).append(spec.name)
    for name in algorithms.SETTINGS_OF_AUTO:
        algorithms_of[name].extend([algorithms.AUTO, algorithms.STREAMING])
    rules = [OnlyWith((name,), "algorithm", tuple(names)) for name, names in algorithms_of.items()]
    among_hosts = tuple(spec.name for spec in algorithms.specs().values() if spec.among_hosts)
    rules.append(OnlyWith(("worker",), "algorithm", (*among_hosts, *algorithms.SELF_CHOOSING)))
    datasets_of: dict[str, list[str]] = {}
    for workload in workloads.specs().values():
        for name, datasets in workload.uses.items():
            datasets_of.setdefault(name, []).extend(datasets)
        # The section's own rules about data sets are narrower, so they win.
        if workload.settings is not None:
            stricter = {name for rule in workload.settings.ONLY_WITH for name in rule.names}
            names = tuple(name for name in _names_of(workload.settings) if name not in stricter)
            rules.append(OnlyWith(names, "dataset", workload.datasets))
    rules += [OnlyWith((name,), "dataset", tuple(datasets)) for name, datasets in datasets_of.items()]
    return rules


def names_of_algorithm_settings() -> set[str]:
    """Returns the names of the settings that belong to any algorithm."""
    return {
        name for spec in algorithms.specs().values() if spec.settings for name in _names_of(spec.settings)
    }


def all_rules() -> list[OnlyWith]:
    """Returns the rules of `only_with()` and those that the sections declare."""
    return [*only_with(), *(rule for part in section.sections(run_settings()) for rule in part.ONLY_WITH)]


def _names_of(section_class: type[Section]) -> tuple[str, ...]:
    return tuple(item.name for item in fields(section_class))  # type: ignore[arg-type]  # It is a dataclass.


@lru_cache
def _settings_class(
    algorithm_specs: tuple[AlgorithmSpec, ...], workload_specs: tuple[WorkloadSpec, ...]
) -> type[Settings]:
    names = (*(spec.name for spec in algorithm_specs), *algorithms.SELF_CHOOSING)
    described = ["The training algorithm.", *(f"- {spec.name}: {spec.summary}" for spec in algorithm_specs)]
    described += [
        f"- {algorithms.AUTO}: all-reduce SGD in as many bits as the link has time for",
        f"- {algorithms.FORECAST}: hides a slow link behind provisional steps, in bits that it chooses once",
        f"- {algorithms.STREAMING}: local steps for the slowest links, with settings that it chooses once. For "
        "pre-training, add --outer whitened",
        "- FILE.py, or the name of an installed plug-in: your own algorithm",
    ]
    datasets = tuple(name for spec in workload_specs for name in spec.datasets)
    listed = [f"The data set: {', '.join(datasets)}.", *(f"- {spec.summary}" for spec in workload_specs)]
    data = make_dataclass(
        "DataSettings",
        [_choice("dataset", datasets, datasets[0], listed)],
        bases=(DataSettings,),
        frozen=True,
        namespace={"__doc__": DataSettings.__doc__},
    )
    own_sections: dict[str, type[Section]] = {}
    reserved = {FORMAT_KEY, *dir(Settings()), *(spec.name for spec in workload_specs)}
    for spec in algorithm_specs:
        if spec.section in reserved or spec.section in own_sections:
            raise SettingsError(
                f"the settings of a run already use the name {spec.section}: rename the algorithm"
            )
        if spec.settings is not None:
            own_sections |= _sections_of(spec.section, spec.settings)
    own_sections |= {spec.name: spec.settings for spec in workload_specs if spec.settings is not None}
    made: type[Settings] = make_dataclass(
        "RunSettings",
        [
            _choice("algorithm", names, algorithms.DEFAULT, described),
            ("data", data, field(default_factory=data)),
            *(
                (name, section_type, field(default_factory=section_type))
                for name, section_type in own_sections.items()
            ),
        ],
        bases=(Settings,),
        frozen=True,
        namespace={"__doc__": Settings.__doc__},
    )
    seen: set[str] = set()
    for name, _ in leaves(made()):
        if name in seen:
            raise SettingsError(f"two sections have a setting {name}, but options must be unique: rename one")
        seen.add(name)
    return made


def _sections_of(name: str, settings: type[Section]) -> dict[str, type[Section]]:
    """Splits an algorithm's settings into the sections of a run: each `SharedSection`, and one for the other fields."""
    shared = [base for base in settings.__mro__ if SharedSection in base.__bases__]
    if not shared:
        return {name: settings}
    found: dict[str, type[Section]] = {section_type.SECTION: section_type for section_type in shared}  # type: ignore[attr-defined]
    elsewhere = [item for section_type in shared for item in fields(section_type)]
    if len(elsewhere) < len(_names_of(settings)):
        found[name] = make_dataclass(
            settings.__name__,
            [(item.name, ClassVar[Any], item.default) for item in elsewhere],
            bases=(settings,),
            frozen=True,
            # This section lacks the shared values, so `Settings.check` checks the algorithm's whole settings instead.
            # It leaves unset values as they are, because later options may change what they stand for.
            namespace={"__doc__": settings.__doc__, "check": Section.check, "__post_init__": lambda *_: None},
        )
    return found


def _choice(name: str, values: tuple[str, ...], default: str, help_lines: list[str]) -> tuple[str, Any, Any]:
    """Returns a field for `make_dataclass`. Its help is in the metadata, as a generated class has no docstrings."""
    return name, Literal[values], field(default=default, metadata={"help": "\n".join(help_lines)})
