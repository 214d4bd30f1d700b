"""Tests how `--graph FILE` is read, which weights it gets, and how a run holds on to its graph."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from pushreduce.cli import topology as command
from pushreduce.communication.interface.mixing import describe
from pushreduce.communication.interface.topology import build_topology
from pushreduce.research.training.reporting.comparison import read_settings
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.command_line import parse
from pushreduce.settings.graphs import GRAPHS, named_or_read
from pushreduce.settings.section import SettingsError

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


CHAINS = {
    "spreadsheet": "\ufeff0,1\r\n1,2\r\n,\r\n",
    "quoted": '"Node 1","Node 2"\n"0","1"\n"1","2"\n',
    "with tabs": "Node 1\tNode 2\n0\t1\n1\t2\n",
    "pandas": ",source,target,weight\n0,0,1,1.0\n1,1,2,1.0\n",
    "pandas without names": ",0,1\n0,0,1\n1,1,2\n",
    "pandas with spaces": " source target\n0 0 1\n1 1 2\n",
    "pandas with tabs": "\tsource\ttarget\n0\t0\t1\n1\t1\t2\n",
    "other columns": "bandwidth,target,source\n100,1,0\n10,2,1\n",
    "reset index": "index,u,v\n0,1,2\n1,1,0\n",
    "numpy": "0.000000000000000000e+00 1.000000000000000000e+00\n1.0e+00 2.0e+00\n",
    "networkx with commas": "0,1,{'weight': 1.0, 'colour': 'red'}\n1,2,{'weight': 1}\n",
    "both directions": "3\n0 1\n1 0\n1 2\n2 1\n",
    "from 1": "1 2\n2 3\n",
    "igraph with names": "node9 node10 1.0\nnode9 node2 1.0\n",
    "names with a header": "from,to\nBerlin,New York\nNew York,Paris\n",
    "snap": "# Undirected graph: g.txt\n# Nodes: 3 Edges: 2\n# FromNodeId\tToNodeId\n30\t1412\n1412\t3352\n",
}


@pytest.mark.parametrize("text", CHAINS.values(), ids=CHAINS)
def test_files_as_people_save_them_give_one_graph(text):
    np.testing.assert_allclose(matrix_of(text), CHAIN)


@pytest.mark.parametrize("text", ["sep=;\nvon;nach;Weight\n0;1;0,25\n1;2;0,5\n", "0\t1\t0,25\n1\t2\t0,5\n"])
def test_weights_may_have_decimal_commas(text):
    np.testing.assert_allclose(matrix_of(text), WEIGHTED)


@pytest.mark.parametrize("name", ["edges.gz", "edges.bz2"])
def test_a_compressed_file_is_read_whole_or_refused(name):
    nx.write_edgelist(nx.path_graph(3), name)
    np.testing.assert_allclose(build_topology(named_or_read(name), 3).mixing_matrix(0), CHAIN)
    Path(name).write_bytes(Path(name).read_bytes()[:-5])
    with pytest.raises(SettingsError, match="cannot be unpacked"):
        named_or_read(name)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("0 1\n1 2\n", "undirected, with 3 nodes, 2 edges and a spectral gap of 0.3333$"),
        ("0 1\n1 2\n2 0\n", "is undirected, .* 3 edges .* could also hold a directed graph"),
        (
            "# Directed graph (each pair is saved once): g\n0\t1\n1\t2\n2\t0\n",
            "is directed, .* 3 edges .* of 0.5$",
        ),
        (
            "Source,Target,Type,Id\n0,1,Directed,0\n1,2,Directed,1\n2,0,Directed,2\n",
            "is directed, .* ignored: Id$",
        ),
        ("0 1 0.1\n1 0 0.3\n", "is directed, with 2 nodes, 2 edges"),
        ("5 7\n", "Workers 0 to 1 are the nodes 5 and 7$"),
    ],
)
def test_a_line_says_how_the_file_was_read(text, line):
    Path("edges").write_text(text)
    graph = named_or_read("edges")
    assert re.search(line, describe(graph, build_topology(graph, graph.size)))


def test_a_directed_edge_leads_from_the_first_node_to_the_second():
    equal = [[1 / 3, 0, 0.5], [1 / 3, 0.5, 0], [1 / 3, 0.5, 0.5]]
    np.testing.assert_allclose(
        matrix_of("# directed\n# directed ring, and more\n0 1\n0 2\n1 2\n2 0\n"), equal
    )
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
        ("0 1\n1 0\n1 2\n", "0 1 in both directions, but 1 2 in only one.*# undirected"),
        ("# undirected\n0 1 0.1\n1 0 0.2\n", "another weight in each direction"),
        ("0 1 0.1\n0 1 0.2\n", "line 2: the edge 0 1 has had another weight"),
        ("# directed\n# undirected\n0 1\n", "both directed and undirected"),
        ("# directed: no\n0 1\n", "line 1: write only `# directed`"),
        ("(0, 0) (0, 1) {}\n", "line 1: .* is no edge.*convert_node_labels_to_integers"),
        ("0 1 2 3\n", "is no edge"),
        ("0,1,0\n1,0,1\n0,1,0\n", "line 1: the weight is 0"),
        ("0 1\n1 z\n", "line 2: 'z' is no number, unlike other nodes"),
        ("0 1\n1 2.5\n", "line 2: '2.5' is no node"),
        ("4\n0 1\n1 2\n", "begins with the number 4, but its edges have 3 nodes"),
        (",0,1,2,3\n0,0,1,1,0\n1,1,0,0,1\n", "does not say which hold the nodes"),
        ("0 1 half\n", "'half' is no number"),
        ("0 1 {'weight': 1}\n1 2 {'weight': 3}\n", "the weight is 1.*data=False"),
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
