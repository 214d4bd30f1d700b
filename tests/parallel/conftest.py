"""Runs the same tests on simulated and on real ranks.

    pytest tests/parallel                                         simulated clusters of 1, 2, 3 and 4 ranks
    mpirun -np 4 python -m pytest tests/parallel --cluster real   this launcher's ranks, over Horovod and MPI
    torchrun --nproc-per-node 4 -m pytest tests/parallel --cluster real      the same over torch.distributed

A test requests the `ranks` fixture and calls `ranks.run(body)`. That runs `body(communicator)` on every rank, and gives
every rank the list of all results in rank order.

Tests that apply to every algorithm run with its default settings on real ranks and on 1, 3 and 4 simulated ones.
`scripts/test.sh --all` has two real ranks. They run with `variants.EXTRA_SETTINGS` on 3 simulated ranks, and on real
ranks unless `--default-settings` is given. Comparisons, which have "equals" in their names, run with all settings on
all clusters.

The short run simulates 1 and 3 ranks. It has all settings in the comparisons of `CENTRAL_FILES`, on one of these
sizes, and elsewhere the default ones and those of `variants.ONE_PER_FAMILY`. Outside those comparisons, a test with
parameters of its own runs on 3 ranks only. On real ranks, the short run has the tests that are marked `real`, those
of the communicator, and `ON_REAL_RANKS` with the default settings. Hosts are workers only of LASGD there. All other
cases are marked `slow` here.

A test that neither requests `ranks` nor is marked `real` does not need a launcher, and runs under plain pytest only.
"""

from __future__ import annotations

from collections.abc import Callable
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
SIZE_FOR_FURTHER_SETTINGS = 3
CENTRAL_FILES = ("test_communicator.py", "test_every_algorithm.py")
ON_REAL_RANKS = (
    "test_equals_its_oracle",
    "test_a_request_to_stop_reaches_all_ranks",
    "test_its_state_restores_the_run",
)
"""The tests of every algorithm that depend most on the transport."""
_connected = []  # the communicator of a real job


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cluster", choices=["simulated", "real"], default="simulated")
    parser.addoption("--default-settings", action="store_true", help="use only the default settings")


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
    is_central, is_default = item.path.name in CENTRAL_FILES, not item.get_closest_marker("further_settings")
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


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    of_every_algorithm = {item.function for item in items if item.get_closest_marker("further_settings")}  # type: ignore[attr-defined]
    elsewhere = [item for item in items if _is_for_another_cluster(config, item, of_every_algorithm)]
    config.hook.pytest_deselected(items=elsewhere)
    not_here = set(elsewhere)
    items[:] = [item for item in items if item not in not_here]
    if config.getoption("--cluster") == "simulated":
        for item in items:
            if item.get_closest_marker("real"):
                item.add_marker(pytest.mark.skip(reason="needs real ranks: mpirun ... --cluster real"))


def _is_for_another_cluster(
    config: pytest.Config, item: pytest.Item, of_every_algorithm: set[Callable]
) -> bool:
    """Returns whether a test is meant for a different cluster than the current one."""
    needs_cluster = "ranks" in item.fixturenames or item.get_closest_marker("real")  # type: ignore[attr-defined]
    if not needs_cluster and config.getoption("--cluster") == "real":
        return True  # Every rank would only repeat what plain pytest has checked.
    if item.function not in of_every_algorithm or "equals" in item.name:  # type: ignore[attr-defined]
        return False
    is_default = not item.get_closest_marker("further_settings")
    if config.getoption("--cluster") == "real":
        return not is_default and config.getoption("--default-settings")
    ranks = item.callspec.params.get("ranks")  # type: ignore[attr-defined]
    if ranks is None:
        return False
    return (
        ranks.size not in SIZES_FOR_DEFAULT_SETTINGS
        if is_default
        else ranks.size != SIZE_FOR_FURTHER_SETTINGS
    )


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
