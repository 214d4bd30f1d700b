"""Runs the same tests on simulated and on real ranks.

    pytest tests/parallel                                         simulated clusters of 1, 2, 3 and 4 ranks
    mpirun -np 4 python -m pytest tests/parallel --cluster real   this launcher's ranks, over Horovod and MPI
    torchrun --nproc-per-node 4 -m pytest tests/parallel --cluster real      the same over torch.distributed

A test requests the `ranks` fixture and calls `ranks.run(body)`. That runs `body(communicator)` on every rank, and gives
every rank the list of all results in rank order.

Tests that apply to every algorithm run with its default settings on real ranks and on 1, 3 and 4 simulated ones.
They run with `variants.EXTRA_SETTINGS` on 3 simulated ranks, and on real ranks. Comparisons, which have "equals" in
their names, run with all settings on all clusters. Outside `TRANSPORT_FILES`, the cases of a test then share the
simulated clusters other than that of 3 ranks, so that each case and each cluster occurs, but not each pair.

`scripts/test.sh --all` gives real ranks the option `--transport`, which keeps what depends on the transport: every
algorithm against its oracle in all settings, `TRANSPORT_FILES` and the tests that are marked `real` in the default
settings, and one case of every other test.

The short run simulates 1 and 3 ranks. It has all settings in the comparisons of `CENTRAL_FILES`, on one of these
sizes, and elsewhere the default ones and those of `variants.ONE_PER_FAMILY`. Outside those comparisons, a test with
parameters of its own runs on 3 ranks only. On real ranks, the short run has the tests that are marked `real`, those
of the communicator, and `ON_REAL_RANKS` with the default settings. Hosts are workers only of LASGD there. All other
cases are marked `slow` here.

A test that neither requests `ranks` nor is marked `real` does not need a launcher, and runs under plain pytest only.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import hypothesis_profiles  # noqa: F401
import pytest
import torch
from variants import ONE_PER_FAMILY

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.simulated.communicator import SimulatedCluster

SIMULATED_SIZES = (1, 2, 3, 4)
SIZES_OF_SHORT_RUN = (1, 3)
SIZES_FOR_DEFAULT_SETTINGS = (1, 3, 4)
SIZE_FOR_ALL_CASES = 3
CENTRAL_FILES = ("test_communicator.py", "test_every_algorithm.py")
TRANSPORT_FILES = (
    *CENTRAL_FILES,
    "test_bytes_on_wire.py",
    "test_compressed_average.py",
    "test_hosts_as_workers.py",
    "test_locked_vectors.py",
    "test_multiple_algorithms.py",
    "test_random_delays.py",
    "test_sgp_authors.py",
    "test_sync_points.py",
)
"""The files whose cases differ in what the ranks send to each other, or in when they wait."""
ON_REAL_RANKS = (
    "test_equals_its_oracle",
    "test_a_request_to_stop_reaches_all_ranks",
    "test_its_state_restores_the_run",
)
"""The tests of every algorithm that depend most on the transport."""
_connected = []  # the communicator of a real job


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cluster", choices=["simulated", "real"], default="simulated")
    parser.addoption("--transport", action="store_true", help="leave out repetitions on real ranks")


def pytest_configure(config: pytest.Config) -> None:
    torch.set_num_threads(1)
    config.addinivalue_line("markers", "real: only meaningful on real ranks")
    config.addinivalue_line("markers", "further_settings: of an algorithm, beside its default ones")
    if config.getoption("--cluster") == "real":
        from pushreduce.communication.runtime import connection

        config.communicator = connection.connect()  # type: ignore[attr-defined]
        _connected.append(config.communicator)


def pytest_unconfigure(config: pytest.Config) -> None:
    if hasattr(config, "communicator"):
        from pushreduce.communication.runtime.health import shutdown

        shutdown.shut_down()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Saves each real rank of the short run from importing the files in which it would run nothing."""
    is_short_and_real = config.getoption("--cluster") == "real" and config.getoption("-m") == "not slow"
    if is_short_and_real and collection_path.match("test_*.py") and collection_path.name not in CENTRAL_FILES:
        return "mark.real" not in collection_path.read_text() or None
    return None


def pytest_itemcollected(item: pytest.Function) -> None:
    if hasattr(item, "callspec") and not item.get_closest_marker("real") and not _is_in_short_run(item):
        item.add_marker(pytest.mark.slow)


def _is_in_short_run(item: pytest.Function) -> bool:
    ranks = item.callspec.params.get("ranks")
    is_central, is_default = item.path.name in CENTRAL_FILES, not _is_further(item)
    if ranks is not None and ranks.real:
        is_needed = item.path.name == "test_communicator.py" or item.originalname in ON_REAL_RANKS
        is_repeated = item.callspec.params.get("worker") == "host" and "lasgd" not in item.callspec.id
        return is_central and is_needed and is_default and not is_repeated
    if ranks is not None and ranks.size not in SIZES_OF_SHORT_RUN:
        return False
    if is_central and "equals" in item.name:
        return is_default or ranks is None or (ranks.size == 1) == ("one_rank" in item.name)
    if ranks is not None and ranks.size == 1 and len(item.callspec.params) > 1:
        return False
    return is_default or any(trial in item.callspec.id for trial in ONE_PER_FAMILY)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    if config.getoption("--cluster") == "real":
        # Without a cluster, every rank would only repeat what plain pytest has checked.
        _deselect(config, items, {item for item in items if not _needs_cluster(item)})
        if config.getoption("--transport"):
            _deselect(config, items, set(_repetitions_on_real_ranks(items)))
        return
    on_clusters = [item for item in items if _simulated_size(item)]
    _deselect(config, items, set(_sizes_without_these_settings(on_clusters)))
    on_clusters = [item for item in items if _simulated_size(item)]
    _deselect(config, items, set(_repetitions_on_other_sizes(on_clusters)))
    for item in items:
        if item.get_closest_marker("real"):
            item.add_marker(pytest.mark.skip(reason="needs real ranks: mpirun ... --cluster real"))


def _deselect(config: pytest.Config, items: list[pytest.Function], unwanted: set[pytest.Function]) -> None:
    config.hook.pytest_deselected(items=list(unwanted))
    items[:] = [item for item in items if item not in unwanted]


def _needs_cluster(item: pytest.Function) -> bool:
    return "ranks" in item.fixturenames or item.get_closest_marker("real") is not None


def _simulated_size(item: pytest.Function) -> int | None:
    """Returns the number of ranks of a case of this folder, or None. Other folders have a fixture `ranks` too."""
    ranks = item.callspec.params.get("ranks") if hasattr(item, "callspec") else None
    return ranks.size if isinstance(ranks, Ranks) else None


def _is_further(item: pytest.Function) -> bool:
    return item.get_closest_marker("further_settings") is not None


def _grouped(
    items: list[pytest.Function], key: Callable[[pytest.Function], object] = lambda item: item.function
) -> list[list[pytest.Function]]:
    """Returns the cases of each test, or of each value of `key`, in their order."""
    groups = defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return list(groups.values())


def _sizes_without_these_settings(items: list[pytest.Function]) -> Iterator[pytest.Function]:
    """Yields the cases in which a test of every algorithm has settings that are meant for other simulated sizes."""
    for cases in _grouped(items):
        if any(map(_is_further, cases)) and "equals" not in cases[0].originalname:
            for case in cases:
                sizes = (SIZE_FOR_ALL_CASES,) if _is_further(case) else SIZES_FOR_DEFAULT_SETTINGS
                if _simulated_size(case) not in sizes:
                    yield case


def _repetitions_on_other_sizes(items: list[pytest.Function]) -> Iterator[pytest.Function]:
    """Deals each test's cases out to its further simulated sizes, and yields those that a size does not get."""
    on_other_sizes = [
        item
        for item in items
        if item.path.name not in TRANSPORT_FILES and _simulated_size(item) != SIZE_FOR_ALL_CASES
    ]
    for of_test in _grouped(on_other_sizes):
        by_size = _grouped(of_test, _simulated_size)
        for turn, cases in enumerate(by_size):
            num_turns = min(len(by_size), len(cases))
            yield from (case for number, case in enumerate(cases) if (number - turn) % num_turns)


def _repetitions_on_real_ranks(items: list[pytest.Function]) -> Iterator[pytest.Function]:
    """Yields the cases that `--transport` leaves out. Which case of a test stays depends on the number of ranks."""
    for cases in _grouped(items):
        first = cases[0]
        if first.path.name in CENTRAL_FILES and first.originalname == "test_equals_its_oracle":
            continue
        kept = [case for case in cases if not _is_further(case)] or cases
        if first.path.name not in TRANSPORT_FILES:
            one = kept[_connected[0].size % len(kept)]
            kept = [case for case in kept if case is one or case.get_closest_marker("real")]
        yield from set(cases) - set(kept)


@pytest.hookimpl(trylast=True)
def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    # The other ranks would wait for this one in their next collective call, so a failure ends all of them.
    if report.failed and _connected:
        _connected[0].abort(f"rank {_connected[0].rank}: {report.nodeid} failed\n{report.longreprtext}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    """Skips the algorithms that the backend refuses. `test_communicator.py` tests the refusal itself."""
    try:
        return (yield)
    except ValueError as error:
        if not _connected or _connected[0].has_locked_vectors or "needs remote locks" not in str(error):
            raise
        pytest.skip(str(error))


class Ranks:
    """A cluster of `size` ranks, real or simulated."""

    def __init__(self, size: int, communicator: Communicator | None) -> None:
        self.size, self._communicator = size, communicator
        self.real = communicator is not None

    def run(
        self,
        body: Callable[[Communicator], Any],
        *,
        seed: int = 0,
        jitter: float = 3.0,
        ranks_per_host: int = 1,
    ) -> list[Any]:
        """Returns the result of `body(communicator)` on each rank. `seed` and `jitter` choose the simulated
        interleaving.

        Each simulated host has `ranks_per_host` ranks, and the last has the remainder. All real ranks are on one host.
        """
        if self._communicator is not None:
            return self._communicator.allgather(body(self._communicator))
        cluster = SimulatedCluster(self.size, seed=seed, jitter=jitter, ranks_per_host=ranks_per_host)
        return cluster.run(body)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "ranks" in metafunc.fixturenames:
        communicator = getattr(metafunc.config, "communicator", None)
        if communicator is not None:
            metafunc.parametrize(
                "ranks", [Ranks(communicator.size, communicator)], ids=[f"n{communicator.size}"]
            )
        else:
            clusters = [Ranks(n, None) for n in SIMULATED_SIZES]
            metafunc.parametrize("ranks", clusters, ids=[f"n{n}" for n in SIMULATED_SIZES])
