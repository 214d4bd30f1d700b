"""RelaySum (Vogels et al., 2021), as a plug-in that sends each neighbour on a tree a message of its own.

    horovodrun -np 4 python src/train.py --algorithm examples/own_algorithm/relay_sum.py --graph chain

Worker i relays to neighbour j the sum m_ij of the weights on its own side of the tree, and their number c_ij:

    x_i  <- x_i - gamma g_i                                                     (1)
    m_ij <- x_i + sum_k m_ki,   c_ij <- 1 + sum_k c_ki,   over k other than j   (2)
    x_i  <- (x_i + sum_j m_ji) / (1 + sum_j c_ji)                               (3)

Step (2) uses the messages of the previous round. Every worker thus takes the plain mean of all workers' weights, which
are older the farther they have travelled. So it comes to rest at the optimum of the mean loss, however the data differ.
"""

from dataclasses import dataclass

from pushreduce import AlgorithmSpec, GraphSettings, NeighbourAveraging


@dataclass(frozen=True)
class RelaySettings(GraphSettings):
    """RelaySum."""

    default_graph = "chain"


class RelaySum(NeighbourAveraging):
    """One worker of RelaySum."""

    def set_up(self):
        edges = self.mixing_matrix(0) != 0
        num_edges = (edges.sum() - edges.trace()) // 2
        if (edges != edges.T).any() or num_edges != len(edges) - 1:
            raise ValueError("RelaySum needs an undirected tree: give one such as --graph chain")
        self.sums = {j: self.new_state(f"sum from {j}") for j in self.in_neighbours}
        self.counts = {j: self.new_state(f"count from {j}", length=1) for j in self.in_neighbours}

    def totals(self, without=None):
        """Returns the sum of this worker's weights and of what the neighbours have relayed, and their number."""
        total = self.parameters.new_payload()
        self.parameters.copy_to(total)
        count = total.new_ones(1)
        for neighbour in self.sums.keys() - {without}:
            total += self.sums[neighbour]
            count += self.counts[neighbour]
        return total, count

    def take_round(self, gradient):
        if gradient is not None:
            self.step_along(gradient)  # (1)
        messages = {j: self.totals(without=j) for j in self.out_neighbours}  # (2)
        for neighbour, (total, count) in self.exchange_with_neighbours(messages).items():
            self.sums[neighbour].copy_(total)
            self.counts[neighbour].copy_(count)
        total, count = self.totals()
        self.parameters.copy_from(total / count)  # (3)


SPEC = AlgorithmSpec(
    name="relay-sum",
    title="RelaySum",
    summary="each worker takes the mean of all workers' weights, which are relayed along a tree",
    implementation=f"{__name__}:RelaySum",
    settings=RelaySettings,
)
