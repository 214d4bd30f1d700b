"""Shows how fast a communication graph reaches consensus among a number of ranks.

    pushreduce topology exponential 12 --num-peers 2
    pushreduce topology edges.txt

The table gives the consensus error after each round, relative to the start, as the root mean square over random starts.
The spectral gap is 1 minus the modulus of the mixing matrix's second-largest eigenvalue. For a graph that changes, it
comes from the product of the matrices over one period, and is given per round. The random graph has no period, so it
uses log2(SIZE) rounds, rounded up. For doubly stochastic weights, the last line gives the factor for the worst start.
No message is delayed or lost. The exit code is 2 if the graph is not valid.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.cli.entry import clean_exit
from pushreduce.communication.interface.mixing import (
    consensus_errors,
    describe,
    second_singular_value,
    spectral_gap,
    usual_rounds,
)
from pushreduce.communication.interface.topology import build_topology
from pushreduce.settings.command_line import Parser, add_options, with_values
from pushreduce.settings.graphs import GRAPHS, EdgeList, named_or_read
from pushreduce.settings.section import Section, check

MAX_SIZE = 4096  # For more ranks, a matrix takes gigabytes and a product takes minutes.


@dataclass(frozen=True)
class _Options(Section):
    num_peers: int = 1
    """The number of peers per round of the exponential graph, 1 or 2."""
    two_peer_rounds: int = 0
    """The number of initial rounds with 2 peers."""
    seed: int = 0
    """The seed of the random graph."""
    rounds: int | None = None
    """The number of rounds to show. The default is 2 log2(SIZE) plus --two-peer-rounds."""

    INTERVALS: ClassVar[dict[str, str]] = {"rounds": "[0, inf)"}


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce topology", description=__doc__)
    parser.add_argument(
        "graph", metavar="GRAPH", help=f"A file with an edge list, or one of {', '.join(GRAPHS)}."
    )
    parser.add_argument(
        "size", type=int, nargs="?", metavar="SIZE", help="The number of ranks. A file needs none."
    )
    add_options(parser, _Options())
    return parser


def main() -> None:
    """Runs the command with the arguments of the process."""
    with clean_exit("topology"):
        arguments = build_parser().parse_or_raise()
        graph = named_or_read(arguments.graph)
        size = arguments.size
        if size is None:
            if not isinstance(graph, EdgeList):
                raise ValueError(f"the graph {graph} needs a size: add the number of ranks")
            size = graph.size
        if size > MAX_SIZE:
            raise ValueError(f"{size} ranks are too many for dense mixing matrices: give at most {MAX_SIZE}")
        check(with_values(_Options(), vars(arguments)))
        topology = build_topology(
            graph,
            size,
            num_peers=arguments.num_peers,
            two_peer_rounds=arguments.two_peer_rounds,
            seed=arguments.seed,
        )

    print(describe(graph, topology))
    log2_size = (size - 1).bit_length()
    num_rounds = arguments.rounds
    if num_rounds is None:
        num_rounds = topology.num_initial_rounds + 2 * max(log2_size, 1)
    print("after round   rank 0 sent to   consensus error")
    for number, distance in enumerate(consensus_errors(topology, num_rounds)):
        receivers = topology.out_neighbours(0, number - 1) if number else ()
        shown = ", ".join(map(str, receivers[:3])) + (", ..." if len(receivers) > 3 else "")
        print(f"{number - 1 if number else 'start':>11}   {shown or '-':>14}   {distance:15.3e}")

    rounds = usual_rounds(topology)
    first_round, num_factors = rounds.start, len(rounds)
    print(f"spectral gap: {spectral_gap(topology, first_round, num_factors):.4g}")
    if not topology.is_doubly_stochastic:
        print("the weights are not doubly stochastic, so only algorithms such as SGP can use this graph")
        return
    value = second_singular_value(topology, first_round, num_factors)
    kind = "one period" if topology.period else "log2 n rounds; the graph has no period"
    print(
        f"second-largest singular value of the product over rounds {first_round} to {first_round + num_factors - 1} "
        f"({kind}): {value:.3e}, or {value ** (1 / num_factors):.3f} a round"
    )
