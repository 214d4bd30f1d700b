"""Gradient tracking, as a plug-in that averages two vectors with its neighbours.

    horovodrun -np 4 python src/train.py --algorithm examples/own_algorithm/gradient_tracking.py --graph chain

Each worker steps along y, its estimate of all workers' mean gradient. With its gradient g and the mixing matrix W:

    y_i <- y_i + g_i - (its previous g_i)                   (1)
    x_i <- x_i - gamma y_i                                  (2)
    x_i <- sum_j W_ij x_j,   y_i <- sum_j W_ij y_j          (3)

The y_i always sum to the workers' latest gradients. So the workers come to rest only at the optimum of the mean loss,
however their data differ. A worker without a gradient takes only step (3), which keeps that sum.
"""

from pushreduce import AlgorithmSpec, GraphSettings, NeighbourAveraging


class GradientTracking(NeighbourAveraging):
    """One worker of gradient tracking."""

    mixed_model_sizes = 2  # A message holds x and y.

    def set_up(self):
        self.y = self.new_state("y")
        self.previous_gradient = self.new_state("previous_gradient")

    def take_round(self, gradient):
        if gradient is not None:
            self.y.add_(gradient).sub_(self.previous_gradient)  # (1)
            self.previous_gradient.copy_(gradient)
            self.step_along(self.y)  # (2)
        self.average_with_neighbours(*self.parameters.buffers, self.y)  # (3)


SPEC = AlgorithmSpec(
    name="gradient-tracking",
    title="Gradient tracking",
    summary="each worker steps along its estimate of the mean gradient, and averages both with its neighbours",
    implementation=f"{__name__}:GradientTracking",
    settings=GraphSettings,
)
