"""Computes a micro-batch both whole and in pieces, and finds the reductions that give the same gradient and values.

The passes are the trainer's own, in training mode. They run without dropout, which would differ between the pieces and
the whole, and without autocast or TF32, whose rounding would hide a weak coupling of the rows.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
from torch import nn

from pushreduce.algorithms.base.local_update import without_gradients
from pushreduce.engine.batches.random_state import Generators
from pushreduce.integrations.cutting.cut import MEAN_OVER_ROWS, Cut, Piece, Reduction, combined
from pushreduce.integrations.cutting.rows import Count, Layout
from pushreduce.integrations.cutting.saved_state import SavedState
from pushreduce.integrations.overrides import overriding, wrapping

_GRADIENT_TOLERANCE = 1e-4
_VALUE_TOLERANCE = 1e-5
"""These relative errors are about a hundred times those of rounding in float32."""
_MAX_SAMPLED_ELEMENTS = 1 << 14
"""So many elements of each parameter's gradient are compared, so that a trial needs no second copy of all."""
_DROPOUTS = ("dropout", "dropout1d", "dropout2d", "dropout3d", "alpha_dropout", "feature_alpha_dropout")
_POSITION_OF_DROPOUT = 4
"""The index of `dropout_p` among the arguments of `scaled_dot_product_attention`."""

TrialPass = Callable[[Any], Mapping[str, Any]]
"""Runs the forward and backward pass of some inputs, and returns what it would have logged instead of logging it."""


class Verdict(NamedTuple):
    """The result of a trial. Each list has all reductions that fit, beginning with the most common."""

    gradient: list[Reduction]
    values: dict[str, list[Reduction]]
    obstacle: str = ""
    """Why the micro-batch cannot be cut, if that is not for want of a reduction."""
    changes_buffers: bool = False
    is_conclusive: bool = True
    """It is False if the gradient was 0 or not finite, so that any reduction would have seemed to fit or not to fit."""


class _Outcome(NamedTuple):
    gradient: torch.Tensor
    values: dict[str, Any]
    changed_buffers: list[str]
    counters: set[str]
    """The names of the values that are whole numbers by their type."""


def rows_of_pieces(num_rows: int) -> list[range]:
    """Returns the pieces of a trial. Their sizes differ, and one has a single row, which some code cannot handle."""
    ends = sorted({0, 1, num_rows // 3 + 1, num_rows})
    return [range(first, end) for first, end in itertools.pairwise(ends)]


def try_cut(
    layout: Layout, inputs: Any, run: TrialPass, model: nn.Module, owners: Sequence[object]
) -> Verdict:
    """Runs a trial on a micro-batch with several rows. The model, the owners and the generators stay as they are."""
    num_rows = layout.num_rows(inputs)
    any_cut = Cut(layout, MEAN_OVER_ROWS, {})
    pieces = [Piece(0, inputs, rows, any_cut) for rows in rows_of_pieces(num_rows)]
    state = SavedState(model, owners)
    try:
        whole = _outcome_of(Piece.uncut(0, inputs), run, model, state)
        if whole.changed_buffers:
            obstacle = f"a pass updates {whole.changed_buffers[0]} from its whole micro-batch"
            return Verdict([], {}, obstacle, changes_buffers=True)
        if not (whole.gradient.isfinite().all() and whole.gradient.any()):
            return Verdict([], {}, is_conclusive=False)
        outcomes = [_outcome_of(each, run, model, state) for each in pieces]
    except Exception as error:  # If the script is at fault, the step's own pass raises the error again.
        first_line = str(error).strip().partition("\n")[0]
        return Verdict([], {}, f"a trial of that raised {type(error).__name__} ({first_line})")
    linear = _linear_reductions(layout.counts_in(inputs))
    gradients = [each.gradient for each in outcomes]
    of_gradient = [
        each for each in linear if _fits(each, pieces, gradients, whole.gradient, _GRADIENT_TOLERANCE)
    ]
    every = [*linear, Reduction("max"), Reduction("min"), Reduction("concatenate")]
    of_values = {}
    for name, value in whole.values.items():
        parts = [each.values.get(name) for each in outcomes]
        if not isinstance(value, torch.Tensor):
            of_values[name] = [Reduction("first")] if all(each == value for each in parts) else []
            continue
        fits = [each for each in every if _fits(each, pieces, parts, value, _VALUE_TOLERANCE)]
        if len(fits) <= 1 or not is_zero(value) or not all(map(is_zero, parts)):
            of_values[name] = fits
        elif (
            name in whole.counters
        ):  # Zeros fit a mean and a sum alike, and so show nothing. But a counter is no mean.
            of_values[name] = [each for each in fits if each.divisor is None]
    return Verdict(of_gradient, of_values)


def as_logged(value: Any) -> Any:
    """Returns a number or a tensor as a tensor of float64 on the CPU, and any other value as it is."""
    if isinstance(value, torch.Tensor):
        return value.detach().to("cpu", torch.float64, copy=True)
    if isinstance(value, int | float) or hasattr(value, "__array__"):
        return torch.tensor(value, dtype=torch.float64, device="cpu")
    return value


def is_zero(value: Any) -> bool:
    """Returns whether a logged value is a tensor of zeros."""
    return isinstance(value, torch.Tensor) and not value.any()


def _is_whole_number(value: Any) -> bool:
    return not value.is_floating_point() if isinstance(value, torch.Tensor) else isinstance(value, int)


def _outcome_of(piece: Piece, run: TrialPass, model: nn.Module, state: SavedState) -> _Outcome:
    parameters = [each for each in model.parameters() if each.requires_grad]
    gpus = {each.device for each in parameters if each.device.type == "cuda"}
    try:
        with (
            Generators().restoring(),
            torch.random.fork_rng(devices=gpus),
            without_gradients(parameters),
            _without_noise(model),
        ):
            given = run(piece.inputs())
            values = {name: as_logged(each) for name, each in given.items()}
            gradient = torch.cat([_sample_of_gradient(each) for each in parameters])
        counters = {name for name, each in given.items() if _is_whole_number(each)}
        return _Outcome(gradient, values, state.changed_buffers(), counters)
    finally:
        state.restore()


def _sample_of_gradient(parameter: nn.Parameter) -> torch.Tensor:
    # An odd stride visits all columns of a matrix whose width is a power of two.
    stride = parameter.numel() // _MAX_SAMPLED_ELEMENTS | 1
    if parameter.grad is None:
        return torch.zeros(len(range(0, parameter.numel(), stride)), dtype=torch.float64, device="cpu")
    return parameter.grad.to_dense().flatten()[::stride].to("cpu", torch.float64, copy=True)


def _linear_reductions(counts: Sequence[Count]) -> list[Reduction]:
    return [MEAN_OVER_ROWS, Reduction("sum"), *(Reduction("sum", each) for each in counts)]


def _fits(
    reduction: Reduction,
    pieces: Sequence[Piece],
    values: Sequence[Any],
    whole: torch.Tensor,
    tolerance: float,
) -> bool:
    """Returns whether the reduction of the pieces' values is the value of the whole micro-batch."""
    if not all(isinstance(each, torch.Tensor) and each.dim() == whole.dim() for each in values):
        return False
    if reduction.operation == "concatenate":
        if whole.dim() == 0 or any(each.shape[1:] != whole.shape[1:] for each in values):
            return False
    elif any(each.shape != whole.shape for each in values):
        return False
    weights = [each.weight_in(reduction) for each in pieces]
    terms = [weight * value for weight, value in zip(weights, values, strict=True) if weight]
    if not terms or (result := combined(reduction.operation, terms)).shape != whole.shape:
        return False
    # Terms may cancel, and their rounding errors do not.
    scale = max(whole.norm(), *(each.norm() for each in terms))
    return bool((result - whole).norm() <= tolerance * scale)


@contextmanager
def _without_noise(model: nn.Module) -> Iterator[None]:
    """Returns a context without dropout, autocast and TF32. It also holds while checkpoints are recomputed."""
    functional = nn.functional
    with ExitStack() as stack:
        # A compiled model has the dropout built in, and would be compiled again for each piece.
        stack.enter_context(torch.compiler.set_stance("force_eager"))
        stack.enter_context(overriding(functional, **dict.fromkeys(_DROPOUTS, _unchanged)))
        stack.enter_context(wrapping(functional, scaled_dot_product_attention=_attention_without_dropout))
        for each in model.modules():
            if isinstance(each, nn.RNNBase | nn.MultiheadAttention):
                stack.enter_context(overriding(each, dropout=0.0))
        stack.enter_context(wrapping(torch, set_autocast_enabled=_keeping_autocast_off))
        _turn_off_tf32(stack)
        yield


def _turn_off_tf32(stack: ExitStack) -> None:
    backends: Any = torch.backends
    settings: list[tuple[Any, str, object]]
    if hasattr(backends.cudnn, "conv"):  # Torch has these finer settings from version 2.9 on.
        kernels = backends.cuda.matmul, backends.cudnn.conv, backends.cudnn.rnn, backends.mkldnn.matmul
        settings = [(each, "fp32_precision", "ieee") for each in kernels]
    else:
        settings = [(each, "allow_tf32", False) for each in (backends.cuda.matmul, backends.cudnn)]
    for owner, name, value in settings:
        stack.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)


def _unchanged(input: torch.Tensor, *_: object, **__: object) -> torch.Tensor:  # noqa: A002  # torch's name
    return input


def _attention_without_dropout(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    keywords.pop("dropout_p", None)
    if len(arguments) > _POSITION_OF_DROPOUT:
        arguments = (*arguments[:_POSITION_OF_DROPOUT], 0.0, *arguments[_POSITION_OF_DROPOUT + 1 :])
    return original(*arguments, **keywords)


def _keeping_autocast_off(original: Callable[..., None], *arguments: Any) -> None:
    *device_type, _ = arguments
    original(*device_type, False)
