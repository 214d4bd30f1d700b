"""Settings for all tests: a private cache of tokens, SIGINT, cheap garbage collection, and the mark `slow_except`.

It also adds the options `--file-durations` and `--passed-files`, and the fixture `warm_workers`.
"""

import gc
import multiprocessing
import os
import signal
import tempfile
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from file_records import FileDurations, PassedFiles

from experiments.harness import warm_start
from pushreduce.frozen_objects import freeze_objects

# The tokens that tests cache stay out of the user's own cache, and the tests' trainers do not call the Hub.
_cache = tempfile.TemporaryDirectory(prefix="pushreduce-tokens-")
os.environ["HF_DATASETS_CACHE"] = _cache.name
os.environ.update(warm_start.TRAINER_VARIABLES)

# A shell makes its background jobs and all their children ignore SIGINT, which some tests send.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# With Python's own threshold, garbage collection takes a quarter of the time that importing the libraries takes.
gc.set_threshold(100_000)

# Otherwise each process of a `DataLoader` would import torch anew. The program's own loaders preload the same module.
multiprocessing.set_forkserver_preload(["pushreduce.workloads.loader_server"])


@pytest.fixture
def warm_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets each `pushreduce run` that inherits this process's PYTHONPATH start its script warm."""
    for name, value in warm_start.with_warm_workers({}).items():
        monkeypatch.setenv(name, value)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--file-durations", type=Path, metavar="PATH", help="keep each test file's latest seconds there"
    )
    parser.addoption("--passed-files", type=Path, metavar="PATH", help="append each test file that passes")


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(
        config, "workerinput"
    ):  # The process that directs the workers gets the reports of all of them.
        return
    for option, recorder in (("--file-durations", FileDurations), ("--passed-files", PassedFiles)):
        if path := config.getoption(option):
            config.pluginmanager.register(recorder(path.resolve()))


def pytest_collection_finish() -> None:
    gc.freeze()  # The libraries and the tests live to the end, and each full collection would search them again.


def pytest_sessionfinish() -> None:
    freeze_objects()  # Otherwise pytest and the interpreter would search all objects several times at the end.


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector: pytest.Collector):
    """Marks the cases of a test with `slow_except` as slow, unless their ids match one of its shell patterns."""
    made = yield
    cases = [each for each in made if hasattr(each, "callspec")] if isinstance(made, list) else []
    if cases and (mark := cases[0].get_closest_marker("slow_except")):
        # The ids of a real cluster's cases have its own number of ranks, so the patterns may match none.
        kept, is_real = set(), collector.config.getoption("cluster", None) == "real"
        for pattern in mark.args:
            matching = {case for case in cases if fnmatchcase(case.callspec.id, pattern)}
            assert matching or is_real, f"{cases[0].originalname} has no case that matches {pattern!r}"
            kept |= matching
        for case in set(cases) - kept:
            case.add_marker(pytest.mark.slow)
    return made
