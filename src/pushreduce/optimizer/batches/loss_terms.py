"""Reads from a loss's autograd graph what each of its terms is a mean over.

One machine's term is S / d, for a sum S over the batch and a divisor d, such as the number of samples or tokens, or
the sum of the class weights. Rank r computes a part of the batch, with its own S_r and d_r. Both add up over the
ranks, so the term is the sum of (d_r / d) x (S_r / d_r). A rank's gradient therefore needs the weight d_r / d.

For example, `cross_entropy(logits, labels) + 0.1 * errors.mean()` with 30 labels and 8 errors has two terms. The first
has the divisor 30. The second has the divisor 8 and the multiplier 0.1.

Only the few scalar nodes between the loss and its reductions are visited. The walk goes down from the loss, at
the root, to each node's inputs. `torch_private.saved_by(node, name)` returns what a node has saved
for the backward pass under that name, or None.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any, Literal

import torch

from pushreduce import torch_private
from pushreduce.communication.interface.errors import UsageError
from pushreduce.uncompiled import uncompiled

_MARK = "pushreduce"
"""The key under which `mark_loss` stores its divisor in a node's metadata."""
_LINEAR = frozenset(
    "Add Alias Clone Expand NanToNum Neg Rsub Squeeze Stack Sub ToCopy Unsqueeze View Where".split()
)
"""The operations that pass their inputs on as terms, without changing a divisor."""
_PENALTIES = ("AccumulateGrad", "LinalgVectorNorm", "Norm")
"""The operations that usually make a term of the parameters alone, for which any weights with a sum of 1 are right."""
# These are torch's codes for the `reduction` of a loss function.
_MEAN = 1
_SUM = 2
_REDUCTIONS = {"Mean": _MEAN, "Sum": _SUM, "Nansum": _SUM}


@uncompiled
def mark_loss(loss: torch.Tensor, divisor: float | torch.Tensor | Literal["sum"]) -> torch.Tensor:
    """Says how a loss, or one of its terms, was reduced over this rank's part of a batch.

    A loop needs it only if a message asks for it. Means over samples, tokens and class weights are recognised.

    Example:
        ```python
        loss = cross_entropy(model(inputs), targets, reduction="sum")
        loss = pushreduce.mark_loss(loss, "sum")
        loss.backward()
        ```

    Args:
        loss: A single number.
        divisor: The number of this rank's samples or tokens that the loss is the mean over, or "sum" for a sum.

    Returns:
        The same value, to be used in place of `loss`.
    """
    is_valid = (divisor == "sum") if isinstance(divisor, str) else (divisor >= 0)
    if not is_valid:
        raise UsageError(f'mark_loss() got {divisor!r}: pass "sum", or the number of samples or tokens')
    if loss.numel() != 1:
        raise UsageError(
            f"mark_loss() got a loss of shape {tuple(loss.shape)}: reduce it to one number first"
        )
    marked = loss.clone()  # The clone adds a node to the graph, which carries the mark.
    node: Any = marked.grad_fn
    if node is not None:
        node.metadata[_MARK] = divisor
    return marked


class DivisorKind(Enum):
    """What the graph shows about the divisor of a term."""

    COUNTED = auto()
    """The divisor is known to be a count of the data."""
    DIVIDED = auto()
    """The divisor is a tensor, which is a count unless it never changes."""
    REDUCED = auto()
    """The term is a mean or a sum, but perhaps over features or weights. Its divisor may be a constant."""
    SUM = auto()
    """The script has marked the term as a sum over the samples."""
    UNKNOWN = auto()
    """The term comes from an operation that does not show how it was reduced."""


@dataclass(frozen=True)
class Term:
    """A term of a loss: `multiplier` times a sum of `size` numbers, over the product of the `divisors`."""

    kind: DivisorKind = DivisorKind.REDUCED
    size: int = 1
    divisors: tuple[float, ...] = ()
    multiplier: float = 1.0
    operation: str = ""
    """The name of the operation that has made the term `UNKNOWN`."""
    is_hidden: bool = False
    """Whether that operation is a compiled or custom function, which may hold any reduction."""
    parent: Any = None
    """The autograd node that has the term as an input, or None if the term is the root of the graph."""
    index: int = 0
    """The term's position among the inputs of `parent`."""

    @property
    def divisor(self) -> float:
        return abs(math.prod(self.divisors))

    @property
    def net_divisor(self) -> float:
        """The divisor divided by the multiplier's magnitude, or 0 if the multiplier is 0."""
        return self.divisor / abs(self.multiplier) if self.multiplier else 0.0

    @property
    def is_of_weights(self) -> bool:
        """Whether the term depends on one parameter only, and adds up as many numbers as that has, like a penalty."""
        # This walks down the graph until it branches or ends.
        node: Any = _inputs_of(self.parent)[self.index] if self.parent else None
        while node:
            children = {input_node for input_node in _inputs_of(node) if input_node}
            if len(children) != 1:
                break
            (node,) = children
        # Only a leaf's node has a `variable`, which is the parameter.
        return hasattr(node, "variable") and node.variable.numel() == self.size

    def over(self, divisor: float | torch.Tensor) -> Term:
        """Returns this term with a further divisor. A divisor that the script has as a tensor makes it `DIVIDED`."""
        kind = self.kind if _is_python_number(divisor) else DivisorKind.DIVIDED
        return replace(self, kind=kind, divisors=(*self.divisors, float(divisor)))


def read_loss(loss: torch.Tensor | None) -> tuple[list[Term], float]:
    """Returns the terms of a loss, and the factor by which a `GradScaler` has scaled it. It may wait for a GPU."""
    if loss is None or loss.grad_fn is None or loss.numel() != 1:
        return [Term(DivisorKind.UNKNOWN, operation="a backward pass that does not begin at one number")], 1.0
    scale = _loss_scale(loss.grad_fn)
    # The first multiplier cancels the scale, which the walk meets as a factor at the root.
    terms = list(_terms_below(loss.grad_fn, Term(multiplier=1 / scale)))
    first = terms[0]
    # `count.clamp(min=1)` makes a part without labels look like one with a single label. If its loss is 0, it is taken
    # for a part without labels, and gets the divisor 0.
    if len(terms) == 1 and first.kind is DivisorKind.DIVIDED and first.divisors[-1] == 1 and loss == 0:
        return [first.over(0)], scale
    return terms, scale


def _loss_scale(root: Any) -> float:
    """Returns a `GradScaler`'s factor, or 1. It shows as a last multiplication by a tensor that is a power of two.

    The ranks' scales differ after an overflow, and must not be mistaken for a difference in their divisors.
    """
    factor = _constant_of(root) if _operation_of(root) == "Mul" else None
    if factor is None or _is_python_number(factor) or not factor.is_floating_point():
        return 1.0
    scale = float(factor)
    return scale if scale > 1 and math.log2(scale).is_integer() else 1.0


def _terms_below(root: Any, start: Term) -> Iterator[Term]:
    """Yields the terms of the graph below `root`, each with the factors on the path to it and those of `start`.

    It does not recurse, because a loop over a sequence may add up thousands of terms.
    """
    pending = [(root, start)]
    expanded = set()
    while pending:
        node, above = pending.pop()
        term, is_complete = _read_node(node, above)
        if is_complete:
            yield term
        # A node on several paths is expanded only once, or the terms below it would be weighed repeatedly.
        elif node not in expanded:
            expanded.add(node)
            for index, child in enumerate(_inputs_of(node)):
                if child is not None:
                    pending.append((child, replace(term, parent=node, index=index)))


def _read_node(node: Any, above: Term) -> tuple[Term, bool]:
    """Applies a node's operation to the term that has been read `above` it, on the path from the loss.

    Returns:
        The new term, and whether it is complete. If it is not, the node's inputs must be read too.
    """
    operation = _operation_of(node)
    mark = node.metadata.get(_MARK)  # `mark_loss` has stored "sum" or a divisor here, if anything.
    if isinstance(mark, str):
        return replace(above, kind=DivisorKind.SUM), True
    if mark is not None:
        return replace(above.over(mark), kind=DivisorKind.COUNTED), True
    if operation in _LINEAR:
        return above, False
    if operation in _PENALTIES:
        return above, True
    if operation in ("Mul", "Div") and (constant := _constant_of(node)) is not None:
        if operation == "Div":
            return above.over(constant), False
        return replace(above, multiplier=above.multiplier * float(constant)), False
    if operation in _REDUCTIONS:
        return _read_reductions(node, above)
    # What remains readable is a loss function such as `mse_loss`, whose node saves its `reduction`.
    reduction = torch_private.saved_by(node, "reduction")
    if reduction not in (_MEAN, _SUM):
        is_hidden = isinstance(node, torch.autograd.function.BackwardCFunction)
        return replace(above, kind=DivisorKind.UNKNOWN, operation=operation, is_hidden=is_hidden), True
    # This node, which `cross_entropy` also makes, saves its divisor: the number of labels or their total class weight.
    if reduction == _MEAN and operation.startswith("NllLoss"):
        total_weight = torch_private.saved_by(node, "total_weight")
        return replace(above.over(total_weight), kind=DivisorKind.COUNTED), True
    num_elements = math.prod(torch_private.shape_of_input(node))
    return _reduced(above, reduction, num_elements), True


def _read_reductions(node: Any, above: Term) -> tuple[Term, bool]:
    """Works like `_read_node` for a chain such as `sum(0).mean()`, of which any link may reduce over the batch."""
    shape = torch_private.shape_of_input(node)
    child = _first_input_of(node)
    term = _reduced(above, _REDUCTIONS[_operation_of(node)], math.prod(shape))
    # The input is one number, or a stack of single numbers, which are terms themselves.
    if not shape or (len(shape) == 1 and _operation_of(child) == "Stack"):
        return term, False
    # At the start of each turn, `shape` is that of the child's output. An empty output ends the chain.
    while _operation_of(child) in _REDUCTIONS and (num_outputs := math.prod(shape)):
        shape = torch_private.shape_of_input(child)
        inputs_per_output = math.prod(shape) // num_outputs
        term = _reduced(term, _REDUCTIONS[_operation_of(child)], inputs_per_output)
        child = _first_input_of(child)
    return term, True


def _reduced(above: Term, reduction: int, size: int) -> Term:
    """Returns the term with a further sum or mean over `size` numbers."""
    term = replace(above, size=above.size * size)
    return term.over(size) if reduction == _MEAN else term


def _inputs_of(node: Any) -> list[Any]:
    """Returns the nodes that have made a node's inputs, with None for an input that needs no gradient."""
    return [child for child, _ in node.next_functions]


def _first_input_of(node: Any) -> Any:
    return _inputs_of(node)[0]


def _operation_of(node: Any) -> str:
    """Returns the name of a node's operation, such as "Mean" for a `MeanBackward0`."""
    _, _, name = str(node.name()).rpartition("::")
    operation, _, _ = name.partition("Backward")
    return operation


def _constant_of(node: Any) -> Any:
    """Returns the factor of a product or the divisor of a quotient, if that needs no gradient, and otherwise None."""
    # Autograd names the operands of `a * b` and `a / b` "self" and "other".
    first, *others = _inputs_of(node)
    if not any(others):  # The second operand needs no gradient.
        return torch_private.saved_by(node, "other")
    return torch_private.saved_by(node, "self") if first is None and _operation_of(node) == "Mul" else None


def _is_python_number(value: float | torch.Tensor) -> bool:
    """Returns whether the script has written a value as a Python number, and not as a tensor.

    Autograd saves such a number as a tensor, which shows its origin only in type promotion. Combined with a
    float16 scalar, a Python float gives float16, whereas a real float32 tensor gives float32.
    """
    if not isinstance(value, torch.Tensor):
        return True
    narrow = torch.float16 if value.is_floating_point() else torch.int8
    promoted = torch.result_type(value, torch.empty((), dtype=narrow, device="cpu"))
    return value.dtype != narrow and promoted == narrow
