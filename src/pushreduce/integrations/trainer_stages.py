"""Hooks into the stages of a Transformers `Trainer`'s loop.

Recent releases have a method for each stage. Up to the first releases of version 5, the loop is a single method, and
only the calls that it makes show where it is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
import transformers.trainer

from pushreduce.integrations.overrides import overriding, wrapping


class DataPosition(NamedTuple):
    """The completed epochs, and the completed steps of the next one."""

    num_epochs: int
    num_steps: int


def _has_stages(trainer: Any) -> bool:
    return hasattr(trainer, "_finalize_training")


def at_resumption(
    trainer: Any, action: Callable[[DataPosition], DataPosition]
) -> AbstractContextManager[None]:
    """Calls `action` once the loop has loaded a checkpoint's state. The loop continues from the returned position."""
    steps_per_epoch = 1

    def note_length(original: Callable[..., Any], *arguments: Any) -> Any:
        nonlocal steps_per_epoch
        values = original(*arguments)
        steps_per_epoch = values[1]
        return values

    def after_loading(original: Callable[[], None]) -> None:
        original()
        found = DataPosition(*divmod(trainer.state.global_step, steps_per_epoch))
        if (wanted := action(found)) != found:
            _pretend_step(trainer.state, wanted.num_epochs * steps_per_epoch + wanted.num_steps)

    return wrapping(trainer, set_initial_training_values=note_length, _load_callback_state=after_loading)


def _pretend_step(state: Any, step: int) -> None:
    """Changes the step until the loop has derived its position from it."""
    true_step = state.global_step

    def restore(*arguments: Any) -> None:
        del state.init_training_references
        state.global_step = true_step
        state.init_training_references(*arguments)

    state.global_step = step
    state.init_training_references = restore


def keeping_epoch_when_skipping(trainer: Any) -> AbstractContextManager[None]:
    """Makes a resumed epoch continue its own order. Under version 4, it would continue that of the first epoch."""

    def skip(original: Callable[..., Any], loader: Any, num_batches: int) -> Any:
        rest = original(loader, num_batches)
        if hasattr(loader, "iteration"):
            rest.set_epoch(loader.iteration)
        return rest

    return nullcontext() if _has_stages(trainer) else wrapping(transformers.trainer, skip_first_batches=skip)


@contextmanager
def after_last_epoch(trainer: Any, action: Callable[[torch.Tensor], None]) -> Iterator[None]:
    """Calls `action` with the loss since the last log, before the best model is loaded, unless no epoch was left."""
    has_epoch_ended = False

    def end_epoch(original: Callable[..., Any], *arguments: Any) -> Any:
        nonlocal has_epoch_ended
        has_epoch_ended = True
        return original(*arguments)

    def after_evaluation(original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        nonlocal has_epoch_ended
        original(*arguments, **keywords)
        loss, _, _, _, epoch, *_ = arguments
        is_last = trainer.control.should_training_stop or epoch == trainer.state.num_train_epochs - 1
        if has_epoch_ended and is_last:
            action(loss)
        has_epoch_ended = False

    with (
        wrapping(trainer.callback_handler, on_epoch_end=end_epoch),
        wrapping(trainer, _maybe_log_save_evaluate=after_evaluation),
    ):
        yield


@contextmanager
def without_epochs(trainer: Any) -> Iterator[None]:
    """Lets a loop that has been told to stop before its first step go straight to its end."""
    skipped = "_run_epoch" if _has_stages(trainer) else "_maybe_log_save_evaluate"
    with (
        overriding(trainer, **{skipped: lambda *_, **__: None}, get_batch_samples=lambda *_: ([], None)),
        overriding(trainer.callback_handler, on_epoch_end=lambda *_: trainer.control),
        wrapping(transformers.trainer.logger, warning=_unless_about_empty_epoch),
    ):
        yield


def _unless_about_empty_epoch(
    warn: Callable[..., None], message: Any, *arguments: Any, **keywords: Any
) -> None:
    if "a single sample" not in str(message):
        warn(message, *arguments, **keywords)


def counting_tokens_once(trainer: Any, num_ranks: int) -> AbstractContextManager[None]:
    """Corrects `num_input_tokens_seen`, which the trainer adds up over ranks that all see every micro-batch."""
    if _has_stages(trainer):

        def track(original: Callable[[Any], None], inputs: Any) -> None:
            with overriding(trainer.accelerator, gather=torch.atleast_1d):
                original(inputs)

        return wrapping(trainer, _track_num_input_tokens=track)
    before = 0

    def at_event(original: Callable[..., Any], event: str, *arguments: Any, **keywords: Any) -> Any:
        nonlocal before
        state = trainer.state
        if event != "on_train_begin":
            state.num_input_tokens_seen = before + (state.num_input_tokens_seen - before) // num_ranks
        before = state.num_input_tokens_seen
        return original(event, *arguments, **keywords)

    return wrapping(trainer.callback_handler, call_event=at_event)
