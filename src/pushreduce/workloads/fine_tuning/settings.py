"""The settings that are specific to fine-tuning."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.settings.section import Section, SettingsError, option

RAW_TEMPLATE = "raw"
_USUAL_LENGTH = 512


@dataclass(frozen=True)
class FineTuningSettings(Section):
    """Fine-tuning settings (used only by `--dataset fine-tuning`)."""

    sequence_length: int | None = None
    """The largest number of tokens in a sequence. Text is split into such sequences, and longer chats are truncated. By
    default, chats stay whole, and text gets 512 tokens, or as many as the model takes if that is fewer.
    """
    lora_rank: int | None = None
    """Freeze the model, and train LoRA adapters of this rank. Otherwise, all weights are trained."""
    text_column: str | None = None
    """The column that holds the text in JSON, CSV and Parquet files. The default is "text", unless the rows are chats.
    """
    messages_column: str | None = None
    """The column that holds each chat's list of messages. The default is "messages" or "conversations"."""
    prompt_column: tuple[str, ...] | None = None
    """The column that holds the user's message, or several, which are joined by empty lines. By default, usual names
    such as "prompt", "instruction" and "question" are recognised.
    """
    response_column: str | None = None
    """The column that holds the response to learn. By default, usual names such as "output" are recognised."""
    validation_data: str | None = None
    """A file or folder to validate on. The default is the data's validation split, or else 5 % of the data."""
    chat_template: str | None = None
    """Format chats with the template in this Jinja file, or with that of this model. "raw" joins the messages as they
    are. The default is the template of --model.
    """
    packing: bool = False
    """Put several short chats into each training sequence, which saves the work on padding. No chat sees another."""
    gradient_checkpointing: bool = False
    """Compute each layer's activations again in the backward pass. This saves most of their memory, and makes a step
    about a third slower.
    """
    load_in_4bit: bool = False
    """Keep the frozen linear layers in 4 bits, as QLoRA does. It needs --lora-rank."""
    lora_alpha: float | None = None
    """The adapters' outputs are scaled by this value over --lora-rank. The default is twice the rank."""
    lora_dropout: float = 0.0
    """The dropout probability for the adapters' inputs."""
    lora_target_modules: tuple[str, ...] | None = None
    """The names of the layers that get adapters, such as q_proj v_proj. The default is all hidden linear layers."""
    merge_adapters: bool = False
    """Save the whole model with the adapters merged into its weights, instead of only the adapters."""

    INTERVALS: ClassVar[dict[str, str]] = {
        "sequence_length": "[2, inf)",
        "lora_rank": "[1, 4096]",
        "lora_alpha": "(0, inf)",
        "lora_dropout": "[0, 1)",
    }

    def length_to_fill(self, max_length: int | None) -> int:
        """Returns the length of the sequences that text or packed chats fill, for a model with that limit or none."""
        return self.sequence_length or min(_USUAL_LENGTH, max_length or _USUAL_LENGTH)

    def check(self) -> None:
        for name in ("load_in_4bit", "lora_alpha", "lora_dropout", "lora_target_modules", "merge_adapters"):
            if getattr(self, name) and self.lora_rank is None:
                raise SettingsError(f"{option(name)} needs adapters: add --lora-rank 16, or remove it")
        for name in ("prompt_column", "lora_target_modules"):
            if getattr(self, name) == ():
                raise SettingsError(f"{option(name)} is empty: give a name or remove it")
        pair = "response_column" if self.response_column else "prompt_column"
        if (
            len(given := [name for name in ("text_column", "messages_column", pair) if getattr(self, name)])
            > 1
        ):
            raise SettingsError(
                f"{option(given[0])} and {option(given[1])} describe different kinds of data: remove one"
            )
