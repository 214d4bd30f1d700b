"""Tests how `--graph FILE` is read, which weights it gets, and how a run holds on to its graph."""

from __future__ import annotations

import sys
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from pushreduce.cli import topology as command
from pushreduce.communication.interface.topology import build_topology
from pushreduce.settings.graphs import GRAPHS, named_or_read
from pushreduce.settings.section import SettingsError
from pushreduce.training.reporting.comparison import read_settings
from pushreduce.training.run_directory import RunDirectory
from pushreduce.training.settings.command_line import parse

CHAIN = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3
WEIGHTED = np.array([[0.75, 0.25, 0], [0.25, 0.25, 0.5], [0, 0.5, 0.5]])


@pytest.fixture(autouse=True)
def own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def matrix_of(text: str | None = None) -> np.ndarray:
    if text is not None:
        Path("edges").write_text(text)
    graph = named_or_read("edges")
    return build_topology(graph, graph.size).mixing_matrix(0)


@pytest.mark.parametrize("data", [True, False])
def test_a_graph_without_weights_gets_metropolis_weights(data):
    graph = nx.path_graph(3)
    graph.edges[0, 1]["colour"] = "#ff0000"
    nx.write_edgelist(graph, "edges", data=data)
    np.testing.assert_allclose(matrix_of(), CHAIN)


@pytest.mark.parametrize("write", [nx.write_edgelist, nx.write_weighted_edgelist])
@pytest.mark.parametrize("has_loops", [True, False])
def test_given_weights_are_the_mixing_matrix(write, has_loops):
    graph = nx.from_numpy_array(WEIGHTED if has_loops else WEIGHTED - np.diag(WEIGHTED.diagonal()))
    graph.edges[0, 1]["weight"] = np.float64(0.25)
    write(graph, "edges")
    np.testing.assert_allclose(matrix_of(), WEIGHTED)


def test_a_directed_edge_leads_from_the_first_node_to_the_second():
    equal = [[1 / 3, 0, 0.5], [1 / 3, 0.5, 0], [1 / 3, 0.5, 0.5]]
    np.testing.assert_allclose(matrix_of("# directed\n0 1\n0 2\n1 2\n2 0\n"), equal)
    np.testing.assert_allclose(matrix_of("0 1 0.1\n1 0 0.3\n#Directed"), [[0.9, 0.3], [0.1, 0.7]])


@pytest.mark.parametrize(
    ("name", "graph"),
    [
        ("chain", nx.path_graph(5)),
        ("star", nx.star_graph(5)),
        ("torus", nx.grid_2d_graph(3, 4, periodic=True)),
        ("torus", nx.grid_2d_graph(2, 3, periodic=True)),
        ("torus", nx.cycle_graph(7)),
    ],
)
def test_the_named_graphs_are_those_of_networkx(name, graph):
    nx.write_edgelist(nx.convert_node_labels_to_integers(graph), "edges")
    np.testing.assert_array_equal(build_topology(name, len(graph)).mixing_matrix(0), matrix_of())


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("# nothing\n", "has no edges"),
        ("0 1\n2 3\n", "not connected, because no path leads from node 0 to node 2"),
        ("# directed\n0 1\n1 2\n2 1\n", "no path leads from node 1 to node 0"),
        ("1 2\n2 3\n", "no edge of node 0"),
        ("0 999999999\n", "no edge of node 1"),
        ("0 1\n1 0\n", "line 2: the edge 1 0 is listed twice.*# directed"),
        ("# directed: no\n0 1\n", "line 1: write only `# directed`"),
        ("(0, 0) (0, 1) {}\n", "line 1: .* is no edge.*convert_node_labels_to_integers"),
        ("0,1\n", "is no edge"),
        ("0 1 2 3\n", "is no edge"),
        ("0 1 0,5\n", "'0,5' is no number"),
        ("0 1 {'weight': 1}\n", "the weight is 1.*data=False"),
        ("0 1 nan\n", "the weight is nan"),
        ("0 1 0.5\n1 2\n", "no weight for the edge 1 2"),
        ("0 1 0.5\n1 2 0.5\n", "from node 1 sum to 1, but a worker must keep a share"),
        ("0 1 0.5\n0 0 0.25\n", "sum to 0.75 with its self-loop"),
        pytest.param("0 1\n" * 2**21, "larger than the limit", id="large"),
    ],
)
def test_a_bad_file_is_refused_with_the_options(text, message):
    Path("edges").write_text(text)
    with pytest.raises(SettingsError, match=message):
        parse("--algorithm sgp --graph edges".split())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--algorithm sgp --graph tours", "no readable file.*torus"),
        ("--algorithm lasgd --graph torus", "only with --algorithm sgp or dpsgd"),
        ("--algorithm sgp --graph torus --num-peers 2", "only with --graph exponential"),
        (
            "--algorithm dpsgd --graph torus --neighbours complete",
            "--neighbours has an effect only with --graph None",
        ),
        ("--algorithm dpsgd --graph ring --mixing after --correction d2", "needs a fixed undirected graph"),
    ],
)
def test_options_that_do_not_fit_the_graph_are_refused(options, message):
    with pytest.raises(SettingsError, match=message):
        parse(options.split())


@pytest.mark.parametrize("algorithm", ["sgp", "dpsgd"])
def test_both_algorithms_take_every_name(algorithm):
    for name in GRAPHS:
        assert parse(["--algorithm", algorithm, "--graph", name.upper()]).of_algorithm.load_graph() == name


@pytest.mark.parametrize(
    ("text", "graph"),
    [
        ("algorithm: sgp\nsgp: {graph: ring}\ndpsgd: {neighbours: ring}", "ring"),
        ("algorithm: dpsgd\nsgp: {graph: exponential}\ndpsgd: {neighbours: ring}", "undirected-ring"),
        ("algorithm: dpsgd\nsgp: {graph: exponential}\ndpsgd: {neighbours: complete}", "complete"),
    ],
)
def test_earlier_settings_keep_their_graph(text, graph):
    Path("settings.yaml").write_text(text)
    assert parse(["--settings", "settings.yaml"]).of_algorithm.load_graph() == graph


@pytest.mark.parametrize("again", ["--resume", "--auto-resume --algorithm dpsgd --graph edges"])
def test_a_resumed_run_notices_another_graph_in_its_file(again):
    resume = f"--run-dir . {again}".split()
    Path("edges").write_text("0 1\n1 2\n")
    RunDirectory(Path()).save_settings(parse("--algorithm dpsgd --graph edges".split()))
    checksum = read_settings(Path())["graph_checksum"]
    Path("edges").write_bytes("2\t1 {}\r\n\r\n0 1  # the same\r\n".encode("utf-16"))
    assert parse(resume).of_algorithm.graph_checksum == checksum

    Path("edges").write_text("0 1\n0 2\n")
    with pytest.raises(SettingsError, match="has changed since the run began"):
        parse(resume)
    assert parse([*resume, "--graph-checksum", "None"]).of_algorithm.graph_checksum not in (None, checksum)
    assert parse([*resume, "--graph", "star"]).of_algorithm.graph_checksum is None


@pytest.mark.parametrize(
    ("arguments", "gap"),
    [
        ("chain 8", (2 - 2 * np.cos(np.pi / 8)) / 3),
        ("star 10", 0.1),
        ("torus 16", 0.4),
        ("exponential 16", 1.0),
        ("ring 1", 1.0),
        ("edges", 0.4),
    ],
)
def test_the_command_shows_the_spectral_gap(arguments, gap, monkeypatch, capsys):
    Path("edges").write_text("# directed\n0 1 0.1\n1 0 0.3\n")
    monkeypatch.setattr(sys, "argv", ["topology", *arguments.split()])
    command.main()
    assert f"spectral gap: {gap:.4g}\n" in capsys.readouterr().out
