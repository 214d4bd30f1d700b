"""Prints how fast a graph of SGP averages among a number of ranks.

    scripts/topology exponential 12 --num-peers 2

First the consensus error by round, the root mean square over random starts, relative to the start; then the
second-largest singular value of the product of the mixing matrices over a period (random: over log2 of the number of
ranks, rounded up), which is the worst start's factor. Nothing is delayed or lost. Exit code 2: no such graph.
"""

from __future__ import annotations

import argparse
from typing import NoReturn

from pushreduce.communication.interface.topology import GRAPHS, build_topology
from pushreduce.simulation.mixing import consensus_errors, second_singular_value

MAX_SIZE = 4096  # beyond, a matrix takes gigabytes and a product minutes


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.exit(2, f"topology: {message}\n")


def main() -> None:
    parser = Parser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("graph", metavar="GRAPH", help=", ".join(GRAPHS))
    parser.add_argument("size", type=int, metavar="SIZE", help="number of ranks")
    parser.add_argument("--num-peers", type=int, default=1, help="1 or 2 (exponential); default: %(default)s")
    parser.add_argument(
        "--two-peer-rounds", type=int, default=0, help="first rounds with 2 peers; default: %(default)s"
    )
    parser.add_argument("--seed", type=int, default=0, help="of random; default: %(default)s")
    parser.add_argument(
        "--rounds", type=int, help="in the table; default: twice log2 of SIZE and --two-peer-rounds"
    )
    arguments = parser.parse_args()
    size = arguments.size
    if size > MAX_SIZE:
        parser.error(f"{size} ranks are too many for matrices over all of them: give at most {MAX_SIZE}")
    if arguments.rounds is not None and arguments.rounds < 0:
        parser.error(f"--rounds {arguments.rounds}: give 0 or more")
    try:
        topology = build_topology(
            arguments.graph,
            size,
            num_peers=arguments.num_peers,
            two_peer_rounds=arguments.two_peer_rounds,
            seed=arguments.seed,
        )
    except ValueError as error:
        parser.error(str(error))

    log2_size = (size - 1).bit_length()
    num_rounds = arguments.rounds
    if num_rounds is None:
        num_rounds = topology.num_initial_rounds + 2 * max(log2_size, 1)
    print("after round   rank 0 sent to   consensus error")
    for number, distance in enumerate(consensus_errors(topology, num_rounds)):
        receivers = topology.out_neighbours(0, number - 1) if number else ()
        shown = ", ".join(map(str, receivers[:3])) + (", ..." if len(receivers) > 3 else "")
        print(f"{number - 1 if number else 'start':>11}   {shown or '-':>14}   {distance:15.3e}")

    first_round, num_factors = topology.num_initial_rounds, topology.period or max(log2_size, 1)
    value = second_singular_value(topology, first_round, num_factors)
    kind = "one period" if topology.period else "log2 n rounds; the graph has no period"
    print(
        f"second-largest singular value of the product over rounds {first_round} to {first_round + num_factors - 1} "
        f"({kind}): {value:.3e}, or {value ** (1 / num_factors):.3f} a round"
    )
