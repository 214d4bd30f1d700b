"""Makes a trainer log the same values as on one machine, whichever rank computes a micro-batch.

During a forward pass, TRL's trainers append metrics to a table, and a script's own loss may call `trainer.log`. Both
are held back. The ranks merge them before the trainer next logs, evaluates or saves, and every rank then repeats the
appends and calls of all passes.

The values of a pass are kept in one dictionary, whose keys say how to repeat them:

| What the pass does | Key |
| --- | --- |
| It appends a float to the table's list "accuracy" | `accuracy` |
| It appends a scalar tensor to that list | `accuracy (tensors)` |
| Its second call of `log` is `log({"pairs": 3})` | `pairs, from log() call 2 (an integer)` |
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import torch

from pushreduce.gradients.passes import DividedPasses
from pushreduce.gradients.splitting.equivalence_check import as_logged
from pushreduce.gradients.splitting.logged_values import MicroBatchId
from pushreduce.overrides import overriding

if TYPE_CHECKING:
    from transformers.trainer import Trainer

_TABLES = ("_metrics", "_stored_metrics")
"""The names of the attributes in which TRL's trainers keep their table of metrics."""
TOTAL_TOKENS = "_total_train_tokens"
"""The name of the attribute in which TRL's trainers count the tokens that they have trained on."""
NUM_TOKENS = "num_tokens"
"""The key for the number of tokens in a pass. TRL logs their running total under the same name."""
_LOG_CALL_SEPARATOR = ", from log() call "
"""The text in a key between the name that the script has logged and the number of that call in its pass."""
_AS_INTEGER = " (an integer)"
"""The suffix of a key whose value was an integer. Numbers are merged in float64, which loses their type."""
_AS_TENSORS = " (tensors)"
"""The suffix of a key whose entries were tensors."""


def metrics_in(trainer: Trainer, mode: str) -> defaultdict[str, list[Any]] | None:
    """Returns the lists in which a trainer of TRL collects its metrics between two logs, or None.

    The lists are keyed by the metric's name. `mode` is "train" or "eval".
    """
    name = _name_of_table(trainer)
    return getattr(trainer, name)[mode] if name else None


def merged_attributes(trainer: Trainer) -> tuple[str, str]:
    """Returns the names of the trainer's attributes whose values `PassLogs` merges over the ranks."""
    return _name_of_table(trainer), TOTAL_TOKENS


def _name_of_table(trainer: Trainer) -> str:
    """Returns the name of the attribute that has lists of metrics for each mode, such as "train", or "" if none has.

    It checks the attribute's structure too, because a script may use the same name for something else.
    """
    for name in _TABLES:
        table = getattr(trainer, name, None)
        # A `defaultdict` may have no "train" yet. A sample entry shows its structure without adding a key.
        if isinstance(table, defaultdict) and table.default_factory:
            table = {"train": table.default_factory()}
        if isinstance(table, dict) and isinstance(table.get("train"), defaultdict):
            return name
    return ""


@contextmanager
def holding_back(
    trainer: Trainer, log_unmergeable: Callable[[dict[str, Any]], object]
) -> Iterator[dict[str, Any]]:
    """Returns a context in which a pass logs nothing. At its end, the yielded dictionary has the pass's values.

    Args:
        log_unmergeable: The function that gets what the script has logged besides numbers and text, such as images.
    """
    values: dict[str, Any] = {}
    log_calls: list[Mapping[str, Any]] = []
    lists = metrics_in(trainer, "train")
    earlier_lists = dict(lists or {})
    with ExitStack() as stack:
        stack.enter_context(overriding(trainer, log=lambda logs, *_, **__: log_calls.append(logs)))
        # The counter and the table start empty, so that afterwards they hold only what this pass has added.
        if hasattr(trainer, TOTAL_TOKENS):
            stack.enter_context(overriding(trainer, **{TOTAL_TOKENS: 0}))
        if lists is not None:
            lists.clear()
            # The callbacks run in reverse: they remove the pass's entries, and then restore the earlier ones.
            stack.callback(lists.update, earlier_lists)
            stack.callback(lists.clear)
        yield values
        for name, entries in (lists or {}).items():
            if entries and name != NUM_TOKENS:  # The number of tokens is taken from the counter instead.
                values.update(_as_one_value(name, entries))
        if num_tokens := getattr(trainer, TOTAL_TOKENS, 0):
            values[NUM_TOKENS] = num_tokens
    for number, logs in enumerate(log_calls, 1):
        for name, value in logs.items():
            if _can_be_merged(value):
                suffix = _AS_INTEGER if isinstance(value, int) else ""
                values[f"{name}{_LOG_CALL_SEPARATOR}{number}{suffix}"] = value
        if others := {name: value for name, value in logs.items() if not _can_be_merged(value)}:
            log_unmergeable(others)


def _can_be_merged(value: Any) -> bool:
    """Returns whether a logged value is numeric, text or None, which are the kinds that the ranks can merge."""
    # `as_logged` turns numbers and numeric arrays into tensors, and returns other values as they are.
    return value is None or isinstance(as_logged(value), torch.Tensor | str)


def _as_one_value(name: str, entries: list[Any]) -> dict[str, Any]:
    """Returns `{key: entries}` for what a pass has appended to one list of metrics.

    If all entries are scalars, they become one tensor, and the key says whether they were tensors before.
    """
    values = [as_logged(entry) for entry in entries]  # Numbers and tensors become float64 tensors on the CPU.
    if not all(isinstance(value, torch.Tensor) and value.dim() == 0 for value in values):
        return {name: entries}
    key = name + _AS_TENSORS if isinstance(entries[0], torch.Tensor) else name
    return {key: torch.stack(values)}


class PassLogs:
    """Merges and replays the values that the ranks' passes have logged, during one `train()`.

    In each step, every rank calls `begin_step` before its passes, and `merge_if_due` after them.
    """

    def __init__(self, trainer: Trainer, passes: DividedPasses) -> None:
        self._trainer = trainer
        self._divider = passes.divider
        self._values = passes.logged
        self._epoch_by_step: dict[int, float] = {}
        """The trainer's epoch at each step whose values have not been merged yet."""
        self._merges_every_step = True
        """Whether the ranks merge after every step, and not only when the trainer needs the values.

        After the first step, it is True only while the script calls `log`, whose output users expect to see at once.
        """

    def begin_step(self) -> None:
        """Notes the step and epoch under which the values of the following passes will be logged."""
        state = self._trainer.state
        self._epoch_by_step[state.global_step] = state.epoch

    def log_own(self, logs: dict[str, Any]) -> None:
        """Logs values of this rank's pass that cannot be merged, and tells the user that they are partial."""
        first_name = next(iter(logs))
        self._divider.notices.say(
            f"the logged {first_name!r} covers only one rank's passes, because it is no number"
        )
        self._log_in_step(self._trainer.state.global_step, logs)

    def merge_if_due(self) -> None:
        """Merges the values if the trainer is about to need them. All ranks call it after each step."""
        control = self._trainer.control
        if self._merges_every_step or control.should_log or control.should_evaluate or control.should_save:
            self.merge()

    def merge(self) -> None:
        """Repeats on this rank what the passes of all ranks have logged. It is collective."""
        has_unmerged_steps = bool(self._epoch_by_step)  # All ranks agree, because all call `begin_step`.
        if has_unmerged_steps:
            self._repeat_all(self._values.merge())

    def merge_for_log(self, own: Any) -> list[Any]:
        """Merges like `merge`, and also returns the value `own` of every rank.

        Both travel in one message, because a second one would queue behind the gradients.
        """
        merged, gathered = self._values.merge_and_gather("the trainer's log", own)
        self._repeat_all(merged)
        return gathered

    def _repeat_all(self, merged: Mapping[MicroBatchId, dict[str, Any]]) -> None:
        """Repeats what each micro-batch has logged, and adds its tokens to the trainer's total.

        Args:
            merged: The values of all ranks' micro-batches, in the order in which one machine computes them.
        """
        if self._epoch_by_step:  # A merge without any step does not show whether the script calls `log`.
            self._merges_every_step = False  # `_repeat` sets it again if a pass has called `log`.
        total_tokens = getattr(self._trainer, TOTAL_TOKENS, 0)
        for origin, values in merged.items():
            if NUM_TOKENS in values:
                # The count may be a fraction, if it is one rank's share of what several have counted together.
                total_tokens += float(values.pop(NUM_TOKENS))
                self._set_total_tokens(round(total_tokens))
            self._repeat(origin.step, values)
        self._epoch_by_step.clear()

    def _set_total_tokens(self, total: int) -> None:
        """Sets TRL's running total of tokens, both in its counter and in its table of metrics."""
        setattr(self._trainer, TOTAL_TOKENS, total)
        if (lists := metrics_in(self._trainer, "train")) is not None:
            lists[NUM_TOKENS] = [total]

    def _repeat(self, step: int, values: Mapping[str, Any]) -> None:
        """Appends the metrics of one micro-batch, and makes its calls of `log`.

        The keys of `values` have the forms that the module's docstring lists.
        """
        lists = metrics_in(self._trainer, "train")
        logs_by_call_number: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        for key, value in values.items():
            name, separator, call_and_suffix = key.partition(_LOG_CALL_SEPARATOR)
            plain = value.tolist() if isinstance(value, torch.Tensor) else value
            if separator:  # The value comes from a call of `log`, and not from the table.
                # Merging the slices of a micro-batch may have turned an integer into a fraction.
                is_integer = call_and_suffix.endswith(_AS_INTEGER) and float(value).is_integer()
                call_number = call_and_suffix.removesuffix(_AS_INTEGER)
                logs_by_call_number[call_number][name] = int(value) if is_integer else plain
            elif lists is not None and name.endswith(_AS_TENSORS):
                lists[name.removesuffix(_AS_TENSORS)] += value.float().unbind()
            elif lists is not None:
                lists[name] += plain
        for logs in logs_by_call_number.values():
            self._merges_every_step = True
            self._log_in_step(step, logs)

    def _log_in_step(self, step: int, logs: dict[str, Any]) -> None:
        """Calls `trainer.log` as if the trainer were still in that step."""
        trainer = self._trainer
        should_log = trainer.control.should_log  # Every call of `log` resets it.
        with overriding(trainer.state, global_step=step, epoch=self._epoch_by_step[step]):
            trainer.log(logs)
        trainer.control.should_log = should_log
