"""The description of a validation metric, for code that records, displays or compares it. It does not import torch."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Metric:
    """A single number that measures a model's quality on the validation set."""

    name: str
    """The key in the metrics record, the summary and results.csv. It includes the unit, as in "top1_percent"."""
    title: str
    """The name for display, such as "top-1"."""
    unit: str = ""
    higher_is_better: bool = True
    form: str = "{:.2f}"
    """The format string for the value, without the unit."""
    definition: str = ""
    """Anything else that must match for two values to be comparable, such as the vocabulary. It may be empty."""

    def show(self, value: float | None) -> str:
        """Formats a value with its unit, or returns "-" for None."""
        return "-" if value is None else f"{self.form.format(value)} {self.unit}".rstrip()

    @property
    def label(self) -> str:
        """The title followed by the unit, such as "top-1 %"."""
        return f"{self.title} {self.unit}".rstrip()

    @property
    def axis(self) -> str:
        """The label for a plot axis, such as "top-1 (%)" or "perplexity (lower is better)"."""
        remarks = [self.unit] * bool(self.unit) + ["lower is better"] * (not self.higher_is_better)
        return f"{self.title} ({', '.join(remarks)})" if remarks else self.title
