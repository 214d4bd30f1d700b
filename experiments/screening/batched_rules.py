"""The update rules of pushreduce for all workers at once, with one row of a tensor per worker.

The rules are pure arithmetic, without messages or a clock, and assume that every message takes its usual time.
`tests/unit/experiment_code/test_screening.py` checks each rule against the real implementation.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from pushreduce.settings.section import leaves, option
from pushreduce.training.settings.run import Settings


class AveragedGradients:
    """SGD-AR as a single row, whose gradient is computed on the samples of all workers.

    Args:
        parameters: the parameters of the initial model.
        settings: the settings of a training run with SGD.
    """

    ARE_IDENTICAL = True

    def __init__(self, parameters: Sequence[Tensor], num_workers: int, settings: Settings) -> None:
        self.settings, self._own = settings, settings.for_workers(num_workers).of_algorithm
        _reject_unsupported_settings(settings)
        self._shapes = [each.shape for each in parameters]
        initial = torch.cat([each.detach().flatten() for each in parameters])
        self.points = initial.repeat(1 if self.ARE_IDENTICAL else num_workers, 1)
        """The points at which gradients are computed, [rows, num_parameters]."""
        self.gradients = self.points.grad = torch.zeros_like(self.points)
        """The caller fills this before each step."""
        sgd = settings.optimizer
        self._optimizer = torch.optim.SGD(
            [self.points],
            momentum=sgd.momentum,
            nesterov=sgd.nesterov,
            weight_decay=sgd.weight_decay,
            fused=True,
        )
        self._num_steps = 0
        self._begin()

    def by_parameter(self, rows: Tensor) -> list[Tensor]:
        """Returns one view [rows, *shape] per parameter of a tensor [rows, num_parameters]."""
        parts = rows.split([shape.numel() for shape in self._shapes], dim=1)
        return [part.view(-1, *shape) for part, shape in zip(parts, self._shapes, strict=True)]

    def step(self, learning_rate: float) -> None:
        """Takes one step on all workers."""
        self._optimizer.param_groups[0]["lr"] = learning_rate
        self._take_step()
        self._num_steps += 1

    def consensus(self) -> Tensor:
        """Returns the mean model, [num_parameters]."""
        return self.points.mean(dim=0)

    def _begin(self) -> None:
        """Initialises the rule's state."""

    def _take_step(self) -> None:
        self._optimizer.step()

    def _larger_than_factors(self, rank: int) -> dict[int, Tensor]:
        """Returns the gradients of the single row that are larger than their low-rank factors, by parameter index."""
        return {
            index: each[0]
            for index, each in enumerate(self.by_parameter(self.gradients))
            if each[0].dim() == 2 and rank * sum(each[0].shape) < each.numel()
        }

    def _normal(self, length: int, rank: int, index: int) -> Tensor:
        """Returns the start of a power iteration, [length, rank]."""
        random = np.random.default_rng([self.settings.seed, index])
        return self.points.new_tensor(random.standard_normal((length, rank)))


class PowerSGD(AveragedGradients):
    """PowerSGD is linear in each worker's gradient, so the mean of the residuals is the residual of the mean."""

    def _begin(self) -> None:
        rank = self._own.matrix_rank
        self._matrices = self._larger_than_factors(rank)
        self._residuals = {index: torch.zeros_like(each) for index, each in self._matrices.items()}
        self._factors = {i: self._normal(each.shape[1], rank, i) for i, each in self._matrices.items()}

    def _take_step(self) -> None:
        is_late = self._own.gradient_rest == "late"
        for index, gradient in self._matrices.items():
            residual = self._residuals[index]
            matrix = gradient if is_late else gradient + residual
            at_once = self._low_rank_part(index, matrix)
            self._residuals[index] = matrix - at_once
            gradient.copy_(at_once + residual if is_late else at_once)
        self._optimizer.step()

    def _low_rank_part(self, index: int, matrix: Tensor) -> Tensor:
        left = torch.linalg.qr(matrix @ self._factors[index]).Q
        self._factors[index] = matrix.T @ left
        return left @ self._factors[index].T


class AlternatingPowerSGD(PowerSGD):
    """ACP-SGD (Zhang et al. 2023), which all-reduces P and Q in alternate steps. It is not part of pushreduce."""

    def _low_rank_part(self, index: int, matrix: Tensor) -> Tensor:
        basis, is_turned = torch.linalg.qr(self._factors[index]).Q, self._num_steps % 2
        factor = self._factors[index] = (matrix.T if is_turned else matrix) @ basis
        return basis @ factor.T if is_turned else factor @ basis.T


class TorchPowerSGD(AveragedGradients):
    """PyTorch's PowerSGD hook in a process group of one, which suffices because the hook is linear too.

    Args:
        warmup_steps: the initial steps without compression, at least 2.
    """

    def __init__(
        self, parameters: Sequence[Tensor], num_workers: int, settings: Settings, warmup_steps: int = 2
    ) -> None:
        super().__init__(parameters, num_workers, settings)
        if not distributed.is_initialized():
            distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
        self._net = nn.parallel.DistributedDataParallel(_GivenGradients(self._shapes))
        state = PowerSGDState(None, self._own.matrix_rank, warmup_steps, random_seed=settings.seed)
        self._net.register_comm_hook(state, powerSGD_hook)

    def _take_step(self) -> None:
        self._net.zero_grad()
        self._net(self.gradients[0]).backward()
        torch.cat([each.grad.flatten() for each in self._net.parameters()], out=self.gradients[0])
        self._optimizer.step()


class _GivenGradients(nn.Module):
    """A loss whose gradient is its input."""

    def __init__(self, shapes: Sequence[torch.Size]) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in shapes)

    def forward(self, gradient: Tensor) -> Tensor:
        return nn.utils.parameters_to_vector(self.weights) @ gradient


class PipeSGD(AveragedGradients):
    """Pipe-SGD, whose low-rank factors are linear in the gradients, like those of PowerSGD.

    Args:
        is_late: if False, the rule is SGD-AR with the same damping, which is not part of pushreduce.
    """

    def __init__(
        self, parameters: Sequence[Tensor], num_workers: int, settings: Settings, is_late: bool = True
    ) -> None:
        super().__init__(parameters, num_workers, settings)
        own, self._in_flight = self._own, deque[tuple[Tensor, float]]()
        self._length = own.pipeline_steps if is_late else 0
        self._rights = {
            index: self._normal(shape[1], min(own.damped_rank, min(shape) // 4), index)
            for index, shape in enumerate(self._shapes)
            if len(shape) == 2 and own.damped_rank
        }
        self._factored = self._larger_than_factors(own.sent_rank) if own.sent_rank else {}
        self._residuals = {index: torch.zeros_like(each) for index, each in self._factored.items()}
        first = {
            i: (each.new_zeros(len(each), own.sent_rank), self._normal(each.shape[1], own.sent_rank, i))
            for i, each in self._factored.items()
        }
        # The next round's factors come first.
        self._factors = deque(dict(first) for _ in range(self._length + 1))

    def _take_step(self) -> None:
        for index, gradient in self._factored.items():
            left, right = (torch.linalg.qr(each).Q * each.any(dim=0) for each in self._factors[0][index])
            matrix = gradient + self._residuals[index]
            self._factors[0][index] = matrix @ right, matrix.T @ left if left.any() else right
            residual = matrix - left @ (left.T @ matrix)
            self._residuals[index] = residual - residual @ right @ right.T
            torch.sub(matrix, self._residuals[index], out=gradient)
        self._factors.rotate(-1)
        self._in_flight.append((self.gradients.clone(), self._optimizer.param_groups[0]["lr"]))
        if len(self._in_flight) > self._length:
            self._update()

    def _update(self) -> None:
        gradients, self._optimizer.param_groups[0]["lr"] = self._in_flight.popleft()
        self.gradients.copy_(gradients)
        before = self.points.clone()
        self._optimizer.step()
        points, updates = self.by_parameter(self.points), self.by_parameter(self.points - before)
        for index, right in self._rights.items():
            left = torch.linalg.qr(updates[index][0] @ right).Q
            self._rights[index] = updates[index][0].T @ left
            points[index][0].addmm_(left, self._rights[index].T, alpha=self._own.damped_share - 1.0)

    def consensus(self) -> Tensor:
        """Returns the model after the gradients in flight and an empty round have been applied, as in `finish()`."""
        while self._in_flight:
            self._update()
        self._factors.rotate(-1)
        return super().consensus()


class LASGD(AveragedGradients):
    """LASGD in which every all-reduce takes `tau_max` steps. x - s is the movement since the all-reduce began."""

    ARE_IDENTICAL = False

    def _begin(self) -> None:
        self._at_sending, self._mean_in_flight = self.points.clone(), self.points[0].clone()

    def _take_step(self) -> None:
        self._optimizer.step()
        if self._num_steps % self._own.tau_max == 0:
            moved = torch.sub(self.points, self._at_sending, out=self._at_sending)
            if self._num_steps > 0:
                torch.add(self._mean_in_flight, moved, alpha=self._own.gradient_point, out=self.points)
            self._mean_in_flight += moved.mean(dim=0)
            self._at_sending.copy_(self.points)

    def consensus(self) -> Tensor:
        return self._mean_in_flight + (self.points - self._at_sending).mean(dim=0)


class SGP(AveragedGradients):
    """SGP with one peer on the exponential graph. All workers have the same w, and `tau` 1 delays by one round."""

    ARE_IDENTICAL = False

    def _begin(self) -> None:
        self._weight, self._in_flight = 1.0, (torch.zeros_like(self.points), 0.0)

    def _take_step(self) -> None:
        own, points = self._own, self.points
        numerators = (self._weight - 1.0) * points
        self._optimizer.step()
        kept, kept_weight = numerators.add_(points).mul_(0.5), 0.5 * self._weight
        message = self._received(kept), kept_weight
        if own.tau:
            message, self._in_flight = self._in_flight, message
        self._weight = kept_weight + message[1]
        mixed = kept.add_(message[0]).div_(self._weight)
        if own.momentum_correction:
            share = own.momentum_correction / self._optimizer.param_groups[0]["lr"]
            self._optimizer.state[points]["momentum_buffer"].add_(points.sub_(mixed), alpha=share)
        points.copy_(mixed)

    def _received(self, rows: Tensor) -> Tensor:
        """Returns for each worker the row of its sender in this round."""
        return rows.roll(2 ** (self._num_steps % (len(rows) - 1).bit_length()), dims=0)

    def consensus(self) -> Tensor:
        return self._weight * self.points.mean(dim=0) + self._in_flight[0].mean(dim=0)


class TrackingSGP(SGP):
    """SGP with gradient tracking, y = mixed y + g - previous g (DIGing, Nedic et al. 2017). Not part of pushreduce."""

    def _begin(self) -> None:
        super()._begin()
        self._corrections = torch.zeros_like(self.points)  # y - g, whose mean stays 0.

    def _take_step(self) -> None:
        tracked = self.gradients.add_(self._corrections)
        self._corrections += (self._received(tracked) - tracked) / 2
        super()._take_step()


class DiLoCo(AveragedGradients):
    """Local SGD with a Nesterov outer step."""

    ARE_IDENTICAL = False

    def _begin(self) -> None:
        own, self._common = self._own, self.points[0].clone()
        self._outer = torch.optim.SGD([self._common], own.outer_lr, own.outer_momentum, nesterov=True)

    def _take_step(self) -> None:
        self._optimizer.step()
        if (self._num_steps + 1) % self._own.local_steps == 0:
            self._common.grad = self._common - self.consensus()
            self._outer.step()
            self.points.copy_(self._common)


def _reject_unsupported_settings(settings: Settings) -> None:
    """Raises ValueError if a setting would change real training but is not modelled by these rules."""
    known = {"matrix_rank", "gradient_rest", "gradient_point", "momentum_correction"}
    known |= {"local_steps", "outer_lr", "outer_momentum"}
    known |= {"pipeline_steps", "damped_rank", "damped_share", "sent_rank"}
    own = settings.of_algorithm
    allowed = {name: [default] for name, default in leaves(type(own)()) if name not in known}
    allowed |= {"tau": [0, 1], "tau_max": range(1, 1000), "outer": ["nesterov"], "optimizer": ["sgd"]}
    allowed |= {"max_grad_norm": [None], "ema_decay": [None], "accumulation_steps": [1]}
    allowed |= {"decay_norms_and_biases": [True]}
    for name, value in (*leaves(own), *leaves(settings.optimizer)):
        if name in allowed and value not in allowed[name]:
            raise ValueError(
                f"the screening does not support {option(name)} {value}: use `pushreduce simulate`"
            )


RULES: dict[str, type[AveragedGradients]] = {
    "allreduce": AveragedGradients,
    "powersgd": PowerSGD,
    "pipesgd": PipeSGD,
    "lasgd": LASGD,
    "sgp": SGP,
    "localsgd": DiLoCo,
    "alternating powersgd": AlternatingPowerSGD,
    "tracking sgp": TrackingSGP,
    "pytorch's powersgd": TorchPowerSGD,
}
"""The rules by `--algorithm`, followed by those that are not part of pushreduce."""
