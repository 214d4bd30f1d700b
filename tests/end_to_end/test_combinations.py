"""Trains every combination that docs/slowest_links.md allows, and checks that the others are refused."""

import json
import re
from contextlib import ExitStack
from itertools import combinations

import pytest
from launch import ROOT, launched, python, start_command
from ports import reserve_port
from sharded_jobs import ENVIRONMENT, PROGRAMS, command_on, succeed

ROWS = {
    "Streaming Local SGD": {
        "algorithm": "localsgd",
        "outer": "whitened",
        "local_steps": 4,
        "num_fragments": 4,
        "staleness": 1,
    },
    "The papers' Local SGD": {"algorithm": "localsgd", "outer": "slowmo", "local_steps": 4},
    "LASGD": {"algorithm": "lasgd"},
    "SGP": {"algorithm": "sgp"},
    "All-reduce SGD": {"algorithm": "allreduce"},
    "Pipe-SGD with a forecast": {"algorithm": "pipesgd", "forecast": True},
}
COLUMNS = {
    "Own pace": {"pace": "own"},
    "Join": {"join": "localhost:1,localhost:2"},
    "FSDP2": {"is_sharded": True},
    "Hosts as workers": {"worker": "host"},
    "Compression": {"compression": "bfloat16"},
    "Offloading": {"offload": True},
}
SOURCES = ["prepare", "sampler"]
PROGRAM = str(PROGRAMS / "combinations.py")


def read_table():
    """Returns the result that the manual promises for each row with each of its columns."""
    _, section = (ROOT / "docs" / "slowest_links.md").read_text().split("\n## What combines with what\n")
    lines = [each for each in section.splitlines() if each.startswith("| ")]
    assert re.findall(r"\[(.*?)\]", lines[0]) == list(COLUMNS)
    cells = {}
    for row, *answers in (line.strip("| ").split(" | ") for line in lines[1:]):
        for column, answer in zip(COLUMNS, answers, strict=True):
            cells[row, column] = {"yes": "trained", "no": "refused", "on equal hosts": "refused"}[answer]
    assert {row for row, _ in cells} == set(ROWS)
    return cells | {
        ("Streaming Local SGD", *each): "trained" for each in (*combinations(COLUMNS, 2), COLUMNS)
    }


def sources_of(row, columns):
    """Returns the sources of batches for a cell. They alternate, so that most rows and each column have both."""
    if ROWS[row]["algorithm"] in ("allreduce", "pipesgd"):  # `prepare` serves only local steps.
        return ["sampler"]
    if len(columns) == len(COLUMNS):
        return SOURCES
    position = list(ROWS).index(row) + sum(map(list(COLUMNS).index, columns))
    return [SOURCES[position % len(SOURCES)]]


def cells_of(source, *, joins):
    """Returns the options and the promised result of each job of one launch."""
    return {
        ", ".join((row, *columns)): (
            ROWS[row] | {name: each for column in columns for name, each in COLUMNS[column].items()},
            result,
        )
        for (row, *columns), result in read_table().items()
        if ("Join" in columns) == joins and source in sources_of(row, columns)
    }


def assert_results(output, cells):
    assert dict(re.findall(r"result of (.*?): (.*)", output)) == {
        title: each[1] for title, each in cells.items()
    }


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
def test_the_cells_with_fixed_hosts(source, tmp_path):
    cells = cells_of(source, joins=False)
    (tmp_path / "jobs.json").write_text(json.dumps({title: each[0] for title, each in cells.items()}))
    assert_results(succeed(command_on("2,1", PROGRAM, "jobs.json", source), tmp_path), cells)


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
def test_the_cells_with_hosts_that_come_and_go(source, tmp_path):
    cells, jobs = cells_of(source, joins=True), {}
    for title, (options, _) in cells.items():
        jobs[title] = options | {"join": [f"localhost:{reserve_port()}" for _ in range(2)]}
    (tmp_path / "jobs.json").write_text(json.dumps(jobs))
    variables = ENVIRONMENT | {"PUSHREDUCE_SECRET": "a secret for tests"}
    with ExitStack() as stack:
        commands = [launched(size, python(PROGRAM, "jobs.json", source), "torchrun") for size in (2, 1)]
        hosts = [
            stack.enter_context(
                start_command(each, log=tmp_path / f"{index}.log", cwd=tmp_path, env=variables)
            )
            for index, each in enumerate(commands)
        ]
        for done in [each.finish(280) for each in hosts]:
            assert done.exit_code == 0, done.output
            assert_results(done.output, cells)
