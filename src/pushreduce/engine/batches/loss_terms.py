"""Reads from a loss's autograd graph what each of its terms is a mean over.

One machine's term is S / d, for a sum S over the batch and a divisor d, such as the number of samples or tokens, or
the sum of the class weights. Both add up over the parts, so the term is the sum over the ranks of
(d_r / d) x (S_r / d_r). A rank's gradient therefore needs the weight d_r / d.

Only the few scalar nodes between the loss and its reductions are visited.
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
from pushreduce.engine.uncompiled import uncompiled

_MARK = "pushreduce"
_LINEAR = frozenset(
    "Add Alias Clone Expand NanToNum Neg Rsub Squeeze Stack Sub ToCopy Unsqueeze View Where".split()
)
_PENALTIES = ("AccumulateGrad", "LinalgVectorNorm", "Norm")
"""Such a term usually depends on the weights alone, so that any weights that add up to 1 are right."""
_MEAN = 1
_SUM = 2
"""The codes of a loss function's `reduction`."""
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
    if divisor != "sum" if isinstance(divisor, str) else not divisor >= 0:
        raise UsageError(f'mark_loss() got {divisor!r}: pass "sum", or the number of samples or tokens')
    if loss.numel() != 1:
        raise UsageError(
            f"mark_loss() got a loss of shape {tuple(loss.shape)}: reduce it to one number first"
        )
    marked = loss.clone()
    node: Any = marked.grad_fn
    if node is not None:
        node.metadata[_MARK] = divisor
    return marked


class Kind(Enum):
    COUNTED = auto()
    """The divisor is known to be a count of the data."""
    DIVIDED = auto()
    """The divisor is a tensor, which is a count unless it never changes."""
    REDUCED = auto()
    """The term is a mean or a sum, but perhaps over features or weights. Its divisor may be a constant."""
    SUM = auto()
    """The script has marked it as a sum over the samples."""
    UNKNOWN = auto()


@dataclass(frozen=True)
class Term:
    """A term of a loss: `multiplier` times a sum of `size` numbers, over the product of the `divisors`."""

    kind: Kind = Kind.REDUCED
    size: int = 1
    divisors: tuple[float, ...] = ()
    multiplier: float = 1.0
    operation: str = ""
    """The name of the operation that has made it `UNKNOWN`."""
    parent: Any = None
    index: int = 0
    """The term is the input with this index of that node."""

    @property
    def divisor(self) -> float:
        return abs(math.prod(self.divisors))

    @property
    def net_divisor(self) -> float:
        """The divisor over the multiplier, or 0 if the term does not count."""
        return self.divisor / abs(self.multiplier) if self.multiplier else 0.0

    @property
    def is_of_weights(self) -> bool:
        """Whether it has one number for each element of the only parameter that it depends on, as a penalty does."""
        node = self.parent and self.parent.next_functions[self.index][0]
        while node and len(children := {each for each, _ in node.next_functions if each}) == 1:
            (node,) = children
        return hasattr(node, "variable") and node.variable.numel() == self.size

    def over(self, divisor: float | torch.Tensor) -> Term:
        kind = self.kind if _is_python_number(divisor) else Kind.DIVIDED
        return replace(self, kind=kind, divisors=(*self.divisors, float(divisor)))


def read_loss(loss: torch.Tensor | None) -> tuple[list[Term], float]:
    """Returns the terms of a loss, and the factor by which a `GradScaler` has scaled it. It may wait for a GPU."""
    if loss is None or loss.grad_fn is None or loss.numel() != 1:
        return [Term(Kind.UNKNOWN, operation="a backward pass that does not begin at one number")], 1.0
    scale = _loss_scale(loss.grad_fn)
    terms = list(_terms_below(loss.grad_fn, Term(multiplier=1 / scale)))
    only = terms[0]
    # `count.clamp(min=1)` makes a part without labels look like one with a single label.
    if len(terms) == 1 and only.kind is Kind.DIVIDED and only.divisors[-1] == 1 and loss == 0:
        return [only.over(0)], scale
    return terms, scale


def _loss_scale(root: Any) -> float:
    """The ranks' scales differ after an overflow, and must not pass for their counts."""
    factor = _constant_of(root) if _operation_of(root) == "Mul" else None
    if factor is None or _is_python_number(factor) or not factor.is_floating_point():
        return 1.0
    scale = float(factor)
    return scale if scale > 1 and math.log2(scale).is_integer() else 1.0


def _terms_below(root: Any, start: Term) -> Iterator[Term]:
    """It does not recurse, because a loop over a sequence may add up thousands of terms."""
    pending = [(root, start)]
    expanded = set()
    while pending:
        node, above = pending.pop()
        term, is_complete = _read_node(node, above)
        if is_complete:
            yield term
        elif node not in expanded:
            expanded.add(node)
            for index, (child, _) in enumerate(node.next_functions):
                if child is not None:
                    pending.append((child, replace(term, parent=node, index=index)))


def _read_node(node: Any, above: Term) -> tuple[Term, bool]:
    """Returns the term with this node's operation, and whether that is its reduction over the batch."""
    operation = _operation_of(node)
    if isinstance(mark := node.metadata.get(_MARK), str):
        return replace(above, kind=Kind.SUM), True
    if mark is not None:
        return replace(above.over(mark), kind=Kind.COUNTED), True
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
    if (reduction := torch_private.saved_by(node, "reduction")) not in (_MEAN, _SUM):
        return replace(above, kind=Kind.UNKNOWN, operation=operation), True
    if reduction == _MEAN and operation.startswith("NllLoss"):
        return replace(above.over(torch_private.saved_by(node, "total_weight")), kind=Kind.COUNTED), True
    return _reduced(above, reduction, math.prod(torch_private.shape_of_input(node))), True


def _read_reductions(node: Any, above: Term) -> tuple[Term, bool]:
    """Reads a chain such as `sum(0).mean()`, of which any link may reduce over the batch."""
    shape = torch_private.shape_of_input(node)
    child = node.next_functions[0][0]
    term = _reduced(above, _REDUCTIONS[_operation_of(node)], math.prod(shape))
    if not shape or (len(shape) == 1 and _operation_of(child) == "Stack"):  # Its inputs are terms themselves.
        return term, False
    while _operation_of(child) in _REDUCTIONS and (size := math.prod(shape)):
        shape = torch_private.shape_of_input(child)
        term = _reduced(term, _REDUCTIONS[_operation_of(child)], math.prod(shape) // size)
        child = child.next_functions[0][0]
    return term, True


def _reduced(above: Term, reduction: int, size: int) -> Term:
    term = replace(above, size=above.size * size)
    return term.over(size) if reduction == _MEAN else term


def _operation_of(node: Any) -> str:
    return str(node.name()).rpartition("::")[2].partition("Backward")[0]


def _constant_of(node: Any) -> Any:
    """Returns the factor of a product or the divisor of a quotient, if that needs no gradient."""
    first, *others = (child for child, _ in node.next_functions)
    if not any(others):
        return torch_private.saved_by(node, "other")
    return torch_private.saved_by(node, "self") if first is None and _operation_of(node) == "Mul" else None


def _is_python_number(value: float | torch.Tensor) -> bool:
    """Autograd saves such a number as a tensor, which shows its origin only by not widening another type."""
    if not isinstance(value, torch.Tensor):
        return True
    narrow = torch.float16 if value.is_floating_point() else torch.int8
    promoted = torch.result_type(value, torch.empty((), dtype=narrow, device="cpu"))
    return value.dtype != narrow and promoted == narrow
