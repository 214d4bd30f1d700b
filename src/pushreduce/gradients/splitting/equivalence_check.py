"""Computes a micro-batch both whole and in slices, and finds the reductions that give the same gradient and values.

The forward and backward passes are the trainer's own, in training mode. They run without dropout, which would differ
between the slices and the whole, and without autocast or TF32, whose rounding would hide a weak coupling of the rows.
"""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from pushreduce.algorithms.base.local_update import without_gradients
from pushreduce.gradients.splitting.rows import Count, Layout
from pushreduce.gradients.splitting.saved_state import SavedState
from pushreduce.gradients.splitting.side_effects import random_state
from pushreduce.gradients.splitting.split import MEAN_OVER_ROWS, Reduction, RowSlice, Split, combined
from pushreduce.optimizer.batches.random_state import Generators
from pushreduce.overrides import overriding, wrapping

_GRADIENT_TOLERANCE = 1e-4
_VALUE_TOLERANCE = 1e-5
"""The relative errors allowed in the gradient and in a logged value, about a hundred times float32's rounding."""
_PARAMETER_TOLERANCE = 1e-2
"""The relative error allowed in the gradient of any single parameter."""
_ROUNDING_OF_GRADIENTS = 1e-6
"""The further error allowed in a parameter's gradient, relative to the largest gradient of any parameter.

A gradient that should be 0 consists of nothing but such rounding errors.
"""
_MAX_SAMPLED_ELEMENTS = 1 << 14
"""About how many elements of each parameter's gradient are compared. A sample saves a full copy of the gradients."""
_DROPOUTS = ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", "feature_alpha_dropout")
_POSITION_OF_DROPOUT = 4
"""The index of `dropout_p` among the arguments of `scaled_dot_product_attention`."""

ForwardBackward = Callable[[Any], Mapping[str, Any]]
"""Runs the forward and backward pass of some inputs, and returns what it would have logged instead of logging it."""


class Verdict(NamedTuple):
    """The result of a check. Each list has all reductions that fit, beginning with the one most often used."""

    gradient: list[Reduction]
    values: dict[str, list[Reduction]]
    obstacle: str = ""
    """The clause that says why the check had to stop before it compared the results, or ""."""
    changes_buffers: bool = False
    """Whether a pass changes the model's buffers or parameters, which would be outdated on an idle rank."""
    changes_weights: bool = False
    """Whether the check has changed parameters, which it cannot undo."""
    is_conclusive: bool = True
    """Whether the check shows anything. Every reduction would fit a gradient of 0, and none one that is not finite."""
    lacks_memory: bool = False
    """Whether the obstacle is that a pass has run out of memory."""
    max_rows: int = sys.maxsize
    """The most rows that a later check should compute at once."""
    tested_counts: Collection[Count] = ()
    """The counts in whose mean per row the slices have differed. Only then does a mean over one differ from others."""
    has_drawn: bool = False
    """Whether a pass has drawn random numbers besides dropout. Other draws might have given the loss other terms."""


class _Outcome(NamedTuple):
    """The results of one pass."""

    gradients: list[torch.Tensor]
    """Some elements of each parameter's gradient."""
    values: dict[str, Any]
    counters: set[str]
    """The names of the values that are whole numbers by their type."""
    has_drawn: bool

    @property
    def gradient(self) -> torch.Tensor:
        """The sampled elements of all parameters' gradients, as one vector."""
        return torch.cat(self.gradients)


def rows_of_slices(num_rows: int) -> list[range]:
    """Returns the rows of each slice of a check. For example, 8 rows give slices of 1, 2 and 5 rows.

    Unequal sizes reveal wrong weights. The first slice has a single row, because some code cannot handle that.
    """
    ends = sorted({0, 1, num_rows // 3 + 1, num_rows})
    return [range(first, end) for first, end in itertools.pairwise(ends)]


def check_equivalence(
    layout: Layout,
    inputs: Any,
    run: ForwardBackward,
    model: nn.Module,
    owners: Sequence[object],
    max_rows: int = sys.maxsize,
) -> Verdict:
    """Runs a check on a micro-batch with several rows. The model, the owners and the generators stay as they are.

    The `owners` are further objects whose attributes a pass may change, such as the trainer. A pass that writes to
    parameters cannot be undone, which the verdict reports as `changes_weights`.

    Without autocast, a pass needs more memory than in training. If it runs out of that, the check takes half as many
    rows at a time, and at most `max_rows`.
    """
    num_rows = layout.num_rows(inputs)
    size = min(num_rows, max_rows)
    # The groups overlap, so that rows which differ in a count meet in one of them.
    first_rows = [*range(0, num_rows - size, size - 1), num_rows - size]
    verdicts = []
    for first in first_rows:
        group = inputs if size == num_rows else layout.take(inputs, range(first, first + size))
        verdict = _try_rows(layout, group, run, model, owners)
        if verdict.lacks_memory and size > 2:
            return check_equivalence(layout, inputs, run, model, owners, max(size // 2, 2))
        if verdict.obstacle:
            return verdict._replace(max_rows=max_rows)
        if verdict.is_conclusive:
            verdicts.append(verdict)
    return (common_to(verdicts) if verdicts else verdict)._replace(max_rows=max_rows)


def common_to(verdicts: Sequence[Verdict]) -> Verdict:
    """Returns a verdict with the reductions that fit in all verdicts, for the gradient and each value.

    A value that only some of the verdicts have is judged by those alone.
    """

    def common(lists: Sequence[list[Reduction]]) -> list[Reduction]:
        return [reduction for reduction in lists[0] if all(reduction in reductions for reductions in lists)]

    names = dict.fromkeys(name for verdict in verdicts for name in verdict.values)
    values = {
        name: common([verdict.values[name] for verdict in verdicts if name in verdict.values])
        for name in names
    }
    tested_counts = list({count for verdict in verdicts for count in verdict.tested_counts})
    has_drawn = any(verdict.has_drawn for verdict in verdicts)
    gradient = common([verdict.gradient for verdict in verdicts])
    return Verdict(gradient, values, tested_counts=tested_counts, has_drawn=has_drawn)


def _try_rows(
    layout: Layout, inputs: Any, run: ForwardBackward, model: nn.Module, owners: Sequence[object]
) -> Verdict:
    """Computes all these rows at once and in slices, and compares the results."""
    num_rows = layout.num_rows(inputs)
    any_split = Split(layout, MEAN_OVER_ROWS, {})  # Only its layout is used.
    row_slices = [RowSlice(0, inputs, rows, any_split) for rows in rows_of_slices(num_rows)]
    state = SavedState(model, owners)
    try:
        # As a slice, the pass gets a copy. The other slices and the step itself need the inputs unchanged.
        whole = _outcome_of(RowSlice(0, inputs, range(num_rows), any_split), run, model)
        if names := state.changed_weights():
            return Verdict([], {}, f"a pass changes {names[0]}", changes_buffers=True, changes_weights=True)
        if names := state.changed_buffers():
            return Verdict(
                [], {}, f"a pass updates {names[0]} from its whole micro-batch", changes_buffers=True
            )
        if not (whole.gradient.isfinite().all() and whole.gradient.any()):
            return Verdict([], {}, is_conclusive=False)
        state.restore()
        # The state is not restored between the slices, so that a loss which depends on earlier passes fails the check.
        outcomes = [_outcome_of(row_slice, run, model) for row_slice in row_slices]
    except Exception as error:  # If the script is at fault, the step's own pass raises the error again.
        first_line = str(error).strip().partition("\n")[0]
        obstacle = f"an equivalence check raised {type(error).__name__} ({first_line})"
        return Verdict([], {}, obstacle, lacks_memory=isinstance(error, torch.OutOfMemoryError))
    finally:
        state.restore()
        # The passes in float32 may have raised the peak, which decides whether residuals or a forecast fit in memory.
        for gpu in _gpus_of(model):
            torch.cuda.reset_peak_memory_stats(gpu)
    counts = layout.counts_in(inputs)
    # A gradient may be the mean over the rows, the sum, or the mean over a count.
    linear = [MEAN_OVER_ROWS, Reduction("sum"), *(Reduction("sum", count) for count in counts)]
    gradient_reductions = [
        reduction for reduction in linear if _fits_gradient(reduction, row_slices, outcomes, whole)
    ]
    tested_counts = [
        count
        for count, by_row in layout.by_rows(inputs, counts).items()
        if len({fmean(by_row[row_slice.rows.start : row_slice.rows.stop]) for row_slice in row_slices}) > 1
    ]
    values = _reductions_of_values(linear, row_slices, outcomes, whole)
    return Verdict(gradient_reductions, values, tested_counts=tested_counts, has_drawn=whole.has_drawn)


def _gpus_of(model: nn.Module) -> set[torch.device]:
    return {parameter.device for parameter in model.parameters() if parameter.device.type == "cuda"}


def _fits_gradient(
    reduction: Reduction, row_slices: Sequence[RowSlice], outcomes: Sequence[_Outcome], whole: _Outcome
) -> bool:
    """Returns whether the reduction of the slices' gradients is the gradient of the whole micro-batch.

    It compares all parameters together, and then each by itself. The first comparison would miss a parameter with a
    small gradient, which Adam moves as far as any other.
    """
    gradients = [outcome.gradient for outcome in outcomes]
    if not _fits(reduction, row_slices, gradients, whole.gradient, _GRADIENT_TOLERANCE):
        return False
    weights = [row_slice.weight_in(reduction) for row_slice in row_slices]
    largest_rms = max(
        float(gradient.square().mean().sqrt()) for gradient in whole.gradients if gradient.numel()
    )
    for index, expected in enumerate(whole.gradients):
        terms = [
            weight * outcome.gradients[index]
            for weight, outcome in zip(weights, outcomes, strict=True)
            if weight
        ]
        rounding = _ROUNDING_OF_GRADIENTS * largest_rms * math.sqrt(expected.numel())
        if not _is_close(combined("sum", terms), expected, terms, _PARAMETER_TOLERANCE, rounding):
            return False
    return True


def _reductions_of_values(
    linear: Sequence[Reduction], row_slices: Sequence[RowSlice], outcomes: Sequence[_Outcome], whole: _Outcome
) -> dict[str, list[Reduction]]:
    """Returns the reductions that fit each logged value. It leaves out a value about which the check shows nothing."""
    candidates = [*linear, Reduction("max"), Reduction("min"), Reduction("concatenate")]
    found = {}
    for name, value in whole.values.items():
        slice_values = [outcome.values.get(name) for outcome in outcomes]
        if not isinstance(value, torch.Tensor):
            found[name] = (
                [Reduction("first")] if all(slice_value == value for slice_value in slice_values) else []
            )
            continue
        fits = [
            reduction
            for reduction in candidates
            if _fits(reduction, row_slices, slice_values, value, _VALUE_TOLERANCE)
        ]
        is_ambiguous = len(fits) > 1 and all(map(is_zero, (value, *slice_values)))
        if not is_ambiguous:
            found[name] = fits
        elif name in whole.counters:
            # Zeros fit a mean and a sum alike, but a counter is no mean.
            found[name] = [reduction for reduction in fits if reduction.divisor is None]
    return found


def as_logged(value: Any) -> Any:
    """Returns a number or a tensor as a tensor of float64 on the CPU, and any other value as it is."""
    if isinstance(value, torch.Tensor):
        return value.detach().to("cpu", torch.float64, copy=True)
    if isinstance(value, int | float) or (
        isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf"
    ):
        return torch.tensor(value, dtype=torch.float64, device="cpu")
    return value


def is_zero(value: Any) -> bool:
    """Returns whether a logged value is a tensor of zeros."""
    return isinstance(value, torch.Tensor) and not value.any()


def _is_whole_number(value: Any) -> bool:
    """Returns whether a logged value has an integer or Boolean type of torch, NumPy or Python."""
    if isinstance(value, torch.Tensor):
        return not value.is_floating_point()
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype.kind in "biu"
    return isinstance(value, int)


def _outcome_of(row_slice: RowSlice, run: ForwardBackward, model: nn.Module) -> _Outcome:
    """Runs the pass of a slice without noise. The earlier gradients and the generators stay as they are."""
    device = next(model.parameters()).device
    before = random_state(device)
    with (
        Generators().restoring(),  # These are the generators of Python, NumPy and torch's CPU.
        torch.random.fork_rng(devices=_gpus_of(model)),
        # This sets the earlier `.grad` aside, and leaves autograd on. The pass may unfreeze further parameters.
        without_gradients(list(model.parameters())),
        _without_noise(model),
    ):
        logged = run(row_slice.inputs())
        has_drawn = random_state(device) != before
        gradients = [_sample_of_gradient(weight) for weight in model.parameters() if weight.requires_grad]
    values = {name: as_logged(value) for name, value in logged.items()}
    counters = {name for name, value in logged.items() if _is_whole_number(value)}
    return _Outcome(gradients, values, counters, has_drawn)


def _sample_of_gradient(parameter: nn.Parameter) -> torch.Tensor:
    """Returns evenly spaced elements of a parameter's gradient in float64, or zeros if it has no gradient."""
    # `| 1` makes the stride odd, so that it visits all columns of a matrix whose width is a power of two.
    stride = (parameter.numel() // _MAX_SAMPLED_ELEMENTS) | 1
    if parameter.grad is None:
        return torch.zeros(len(range(0, parameter.numel(), stride)), dtype=torch.float64, device="cpu")
    return parameter.grad.to_dense().flatten()[::stride].to("cpu", torch.float64, copy=True)


def _fits(
    reduction: Reduction,
    row_slices: Sequence[RowSlice],
    values: Sequence[Any],
    whole: torch.Tensor,
    tolerance: float,
) -> bool:
    """Returns whether the reduction of the slices' values is the value of the whole micro-batch."""
    if not all(isinstance(value, torch.Tensor) and value.dim() == whole.dim() for value in values):
        return False
    if reduction.operation == "concatenate":
        if whole.dim() == 0 or any(value.shape[1:] != whole.shape[1:] for value in values):
            return False
    elif any(value.shape != whole.shape for value in values):
        return False
    weights = [row_slice.weight_in(reduction) for row_slice in row_slices]
    terms = [weight * value for weight, value in zip(weights, values, strict=True) if weight]
    if not terms:
        return False
    result = combined(reduction.operation, terms)
    return result.shape == whole.shape and _is_close(result, whole, terms, tolerance)


def _is_close(
    result: torch.Tensor,
    whole: torch.Tensor,
    terms: Sequence[torch.Tensor],
    tolerance: float,
    rounding: float = 0.0,
) -> bool:
    """Returns whether `result`, which was combined from `terms`, is close to `whole`.

    Args:
        tolerance: The allowed error, relative to the largest norm among `whole` and the terms.
        rounding: An absolute error that is allowed in addition.
    """
    # Terms may cancel, and their rounding errors do not.
    scale = max(whole.norm(), *(term.norm() for term in terms))
    return bool((result - whole).norm() <= tolerance * scale + rounding)


@contextmanager
def _without_noise(model: nn.Module) -> Iterator[None]:
    """Returns a context without dropout, autocast and TF32. It also holds while activations are recomputed."""
    functional = nn.functional
    with ExitStack() as stack:
        # A compiled model has the dropout built in, and would be compiled again for each slice.
        stack.enter_context(torch.compiler.set_stance("force_eager"))
        stack.enter_context(overriding(functional, **dict.fromkeys(_DROPOUTS, _unchanged)))
        stack.enter_context(wrapping(functional, scaled_dot_product_attention=_attention_without_dropout))
        for module in model.modules():
            if isinstance(module, nn.RNNBase | nn.MultiheadAttention):
                stack.enter_context(overriding(module, dropout=0.0))
        stack.enter_context(wrapping(torch, set_autocast_enabled=_keeping_autocast_off))
        _turn_off_tf32(stack)
        yield


def _turn_off_tf32(stack: ExitStack) -> None:
    """Turns TF32 off until the stack is closed.

    Torch has an old and a new interface for this, and raises an error if they disagree. If reading the old one raises,
    the script has used the new one, and this function does the same.
    """
    backends: Any = torch.backends
    try:
        precision = torch.get_float32_matmul_precision()
        is_allowed_in_cudnn = backends.cudnn.allow_tf32
    except RuntimeError:
        for backend in (
            backends.cuda.matmul,
            backends.cudnn.conv,
            backends.cudnn.rnn,
            backends.mkldnn.matmul,
        ):
            stack.callback(setattr, backend, "fp32_precision", backend.fp32_precision)
            backend.fp32_precision = "ieee"
        return
    if precision != "highest":
        stack.callback(torch.set_float32_matmul_precision, precision)
        torch.set_float32_matmul_precision("highest")
    stack.callback(setattr, backends.cudnn, "allow_tf32", is_allowed_in_cudnn)
    backends.cudnn.allow_tf32 = False


def _unchanged(input: torch.Tensor, *_: object, **__: object) -> torch.Tensor:  # noqa: A002  # torch's name
    """Stands in for torch's dropout functions, and drops nothing."""
    return input


def _attention_without_dropout(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    keywords.pop("dropout_p", None)
    if len(arguments) > _POSITION_OF_DROPOUT:
        arguments = (*arguments[:_POSITION_OF_DROPOUT], 0.0, *arguments[_POSITION_OF_DROPOUT + 1 :])
    return original(*arguments, **keywords)


def _keeping_autocast_off(original: Callable[..., None], *arguments: Any) -> None:
    """Wraps `torch.set_autocast_enabled`, and replaces its last argument, `enabled`, with False."""
    *device_type, _ = arguments
    original(*device_type, False)
