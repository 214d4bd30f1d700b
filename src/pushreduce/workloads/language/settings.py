"""The settings that are specific to language models."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.settings.section import Section


@dataclass(frozen=True)
class LanguageSettings(Section):
    """Language model settings (used only by `--dataset text`)."""

    context_length: int = 256
    """Number of tokens in a sequence, which is the model's maximum context. One sequence counts as one sample."""
    vocabulary_size: int | None = None
    """Number of distinct tokens (50257 for GPT-2). It is needed only if the data directory has no vocabulary.model."""

    INTERVALS: ClassVar[dict[str, str]] = {"context_length": "[2, inf)", "vocabulary_size": "[1, 4294967296]"}
