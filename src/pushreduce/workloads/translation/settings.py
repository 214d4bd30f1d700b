"""The settings that are specific to translation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.settings.section import Section, SettingsError


@dataclass(frozen=True)
class TranslationSettings(Section):
    """Translation settings (used only by `--dataset translation`)."""

    source_language: str = "en"
    """File name suffix of the source text, such as en for train.en."""
    target_language: str = "de"
    """File name suffix of the target text, such as de for train.de. It also chooses BLEU's tokenizer."""
    validation_set: str = "validation"
    """Name of the validation files without the language suffix, such as newstest2013."""
    beam_size: int = 1
    """Beam size for translating the validation set. 1 (greedy search) is fast enough during training. To evaluate the
    final model with a wider beam, use --evaluate RUN_DIR/model.pt --beam-size 4.
    """
    length_penalty: float = 0.6
    """Exponent of the length penalty for beam sizes above 1 (Wu et al. 2016, equation 14). Larger values favour longer
    translations.
    """
    max_extra_tokens: int = 50
    """Number of tokens by which a translation may be longer than its source. A barely trained model reaches this limit.
    """

    INTERVALS: ClassVar[dict[str, str]] = {
        "beam_size": "[1, 1000]",
        "length_penalty": "[0, 100]",
        "max_extra_tokens": "[0, 10000]",
    }

    def check(self) -> None:
        if self.source_language == self.target_language:
            raise SettingsError(
                f"--source-language and --target-language are both {self.source_language}: give two different languages"
            )
