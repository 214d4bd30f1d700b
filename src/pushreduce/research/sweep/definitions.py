"""Records what each run of a sweep was started with, so that its results never appear under other options."""

from __future__ import annotations

import hashlib
import json
import math
import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from pushreduce.algorithms.base.shared_settings import GraphSettings
from pushreduce.communication.interface.mixing import describe
from pushreduce.communication.interface.topology import build_topology
from pushreduce.communication.simulated.cluster.model import load_cluster_model
from pushreduce.research.sweep.plan import Run, values_of
from pushreduce.research.training.settings.run import Settings, run_settings
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.graphs import EdgeList
from pushreduce.settings.section import leaves, option

_SAVED = "the run's own settings.yaml"


@dataclass(frozen=True)
class Definition:
    """What determines the results of a run, apart from its seed."""

    facts: dict[str, Any]
    """JSON values by the words that a message uses for them. They do not depend on how an option is spelt."""
    modified_ns: dict[Path, int]
    """The modification time of each file that the run reads when it starts."""
    graph: str
    """How the run reads its edge list, or "" if it has none."""

    @classmethod
    def of(cls, run: Run, settings: Settings) -> Definition:
        """Returns the definition of a run with these settings. Call it in the run's working directory.

        Raises:
            ValueError: if the graph does not fit the run's workers.
        """
        graph = _checked_graph(run, settings)
        defaults = dict(leaves(run_settings(seed=run.seed)))
        values = {name: value for name, value in leaves(settings) if value != defaults[name]}
        given = {name: words[0] for name, words in values_of(run.options).items()}
        files = {
            name: Path(value).absolute()
            for name, value in (values | given).items()
            if isinstance(value, str) and os.path.isfile(value)
        }
        facts = {
            "the cluster": run.cluster and asdict(load_cluster_model(run.cluster)),
            **{option(name): value for name, value in values.items()},
            **{
                f"the file of {option(name)}": _digest(file)
                for name, file in files.items()
                if name != "settings"
            },
            "the number of ranks": (run.num_ranks, run.ranks_per_host),
            "the launcher": run.launcher,
        }
        modified = {file: file.stat().st_mtime_ns for file in (*files.values(), run.cluster) if file}
        return cls(json.loads(json.dumps(facts)), modified, graph)

    def store(self, run: Run) -> None:
        """Records that the run starts now. Raises ValueError if it would no longer read the files that were checked."""
        for file, modified_ns in self.modified_ns.items():
            if file.stat().st_mtime_ns != modified_ns:
                raise ValueError(f"{file} was changed during the sweep: run the command again")
        write_atomically(_file_of(run), json.dumps(self.facts, indent=2).encode())

    def seal(self, run: Run) -> None:
        """Records the settings with which the run has stopped, as a user might resume it by hand with others."""
        write_atomically(_file_of(run), json.dumps(self.facts | _saved_settings(run), indent=2).encode())

    def change_since_start(self, run: Run) -> str | None:
        """Returns the name of something that differs from when the run was started, or None."""
        if not run.path.exists():
            return None
        if not _file_of(run).exists():
            return "the record of its options"
        stored = json.loads(_file_of(run).read_bytes())
        if "--wire-dtype" in stored:  # Releases up to 0.8.0 had this second spelling.
            stored["--compression"] = stored.pop("--wire-dtype")
        facts = self.facts | (_saved_settings(run) if _SAVED in stored else {})
        return next((name for name in facts | stored if facts.get(name) != stored.get(name)), None)


def num_workers_of(run: Run, settings: Settings) -> int | None:
    """Returns None if hosts are the workers, and only the launcher knows on how many it places the ranks."""
    ranks_per_worker = run.ranks_per_host if settings.worker == "host" else 1
    return math.ceil(run.num_ranks / ranks_per_worker) if ranks_per_worker else None


def _checked_graph(run: Run, settings: Settings) -> str:
    if not isinstance(own := settings.of_algorithm, GraphSettings):
        return ""
    graph = own.load_graph()
    size = num_workers_of(run, settings) or (graph.size if isinstance(graph, EdgeList) else None)
    if size is None:
        return ""
    topology = build_topology(graph, size, **own.peer_options)
    return describe(graph, topology) if isinstance(graph, EdgeList) else ""


def _file_of(run: Run) -> Path:
    return Path(f"{run.path}.json")


def _saved_settings(run: Run) -> dict[str, str]:
    file = run.path / "settings.yaml"
    return {_SAVED: _digest(file)} if file.exists() else {}


def _digest(file: Path) -> str:
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()
