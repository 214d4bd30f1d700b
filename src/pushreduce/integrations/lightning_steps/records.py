"""Records the effects of a forward and backward pass on a Lightning module, undoes them, and replays them on any rank.

The effects are the calls of `self.log`, the updates of the module's torchmetrics, the items appended to its lists, the
outputs of `training_step`, the learning rates that it sets, and a request to stop. Each rank records the rows that it
computes. The records of a micro-batch are then merged into one, which every rank replays.

A record keeps its numbers in named arrays, which can be merged. The structure around them refers to the arrays by name.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from operator import is_
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from pushreduce.integrations.lightning_steps import metric_states
from pushreduce.integrations.lightning_steps.outlines import filled, outline_of
from pushreduce.integrations.lightning_steps.package import Package
from pushreduce.overrides import overriding, wrapping

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

Record = dict[str, Any]
"""The named arrays of a pass, and its `_Outline`."""
_OUTLINE = "what training_step logs or returns"
"""The key of the outline in a record. It is a phrase because messages quote it."""
_REDUCTIONS: dict[str, Any] = {
    f"{function.__module__}.{function.__name__}": function
    for function in (torch.mean, torch.sum, torch.max, torch.min, sum, max, min)
}
"""The functions that Lightning accepts as `reduce_fx`, by names that can be sent."""
_MAX_SEARCHED_KEYS = 100
"""The size of the largest dictionary that is searched for lists. A larger one holds data, such as a vocabulary."""

_Path = tuple[Any, ...]
"""The name of an attribute that is a list, or the name of a dictionary and the key of a list in it."""


class _Log(NamedTuple):
    """One call of `self.log`, with Lightning's defaults filled in. The value is None for a metric of torchmetrics."""

    hook: str
    name: str
    value: Any
    batch_size: Any
    options: dict[str, Any]


class _Outline(NamedTuple):
    """All of a record but its arrays."""

    logs: list[_Log]
    metrics: dict[str, Any]
    """What the pass has added to each metric of torchmetrics, by the metric's path in the module."""
    resets: list[str]
    """The paths of the metrics that the pass has reset."""
    emptied: list[_Path]
    """The paths of the lists that the pass has begun anew."""
    appended: list[tuple[_Path, Any]]
    """The path of each list that has grown, with its new items."""
    differences: list[str]
    """The clauses that tell the user which effects of the pass could not be recorded."""
    outputs: dict[str, Any]
    settings: list[tuple[int, str, Any]]
    """What the pass has assigned in the optimizer's groups, as the group's index, a key such as "lr", and its value."""
    has_loss: bool = False
    stops: bool = False
    """Whether the pass has set `trainer.should_stop`."""


class _ListEnd(NamedTuple):
    """The end of a list before a pass, which shows afterwards whether the pass has only appended to it."""

    length: int
    last_item: Any

    @classmethod
    def of(cls, items: list[Any]) -> _ListEnd:
        return cls(len(items), items[-1] if items else None)

    def is_intact_in(self, items: list[Any]) -> bool:
        """Returns whether the list still has its earlier last item at the same position, or was empty."""
        if self.length == 0:
            return True
        return len(items) >= self.length and items[self.length - 1] is self.last_item


def is_empty(record: Record) -> bool:
    """Returns whether the record has no effect to replay, apart from the outputs of `training_step`."""
    outline = record[_OUTLINE]
    changes_lists = outline.emptied or outline.appended
    return not any(
        [outline.logs, outline.metrics, outline.resets, changes_lists, outline.settings, outline.stops]
    )


class Recorder:
    """Records and replays the passes of a trainer's module."""

    def __init__(self, package: Package, trainer: Trainer) -> None:
        self._trainer = trainer
        module = trainer.lightning_module
        self._module = module
        self._results = trainer.fit_loop.epoch_loop._results
        self._batch_size_of = package.module("utilities.data").extract_batch_size
        self._devices: dict[str, torch.device] = defaultdict(lambda: module.device)
        """Where this rank's own passes have kept each array. Another host may have another kind of device."""

    def record(
        self, run: Callable[[], dict[str, Any]], *, with_outputs: bool, begins_epoch: bool = False
    ) -> Record:
        """Runs a pass, moves its effects from the module and the trainer into a record, and returns that.

        Args:
            run: Runs the pass, and returns the outputs of `training_step`, which are empty if it has no loss.
            with_outputs: Whether those outputs are recorded too.
            begins_epoch: Whether the pass belongs to an epoch's first micro-batch, and so may begin a list anew.
        """
        arrays: dict[str, Any] = {}
        outline = _Outline(
            logs=[], metrics={}, resets=[], emptied=[], appended=[], differences=[], outputs={}, settings=[]
        )
        metrics = metric_states.metrics_of(self._module)  # A hook may have replaced some.
        groups_before = [dict(group) for group in self._groups]
        ends = {path: _ListEnd.of(items) for path, items in self._lists().items()}
        earlier_items = {path: list(items) for path, items in self._lists().items()} if begins_epoch else {}
        with ExitStack() as stack:
            stack.enter_context(overriding(self._results, log=partial(self._take_log, outline, arrays)))
            # This keeps the value for now, and restores it if the pass changes it.
            stack.enter_context(overriding(self._trainer, should_stop=self._trainer.should_stop))
            was_stopping = self._trainer.should_stop
            stack.enter_context(_noting_direct_logs(self._trainer.loggers, outline.differences))
            stack.enter_context(metric_states.ungrouped(self._module))
            calls = {}
            for path, metric in metrics.items():
                clause = f"{path}.compute() in training_step covers only its own pass"
                on_reading = partial(outline.differences.append, clause)
                on_reset = partial(outline.resets.append, path)
                calls[path] = stack.enter_context(metric_states.emptied(metric, on_reading, on_reset))
            outputs = run()
            for path, metric in metrics.items():
                if metric._update_count:
                    outline.metrics[path] = outline_of(
                        metric_states.addition_to(metric, calls[path]), path, arrays
                    )
            stops = bool(self._trainer.should_stop) and not was_stopping
        self._take_appended(ends, earlier_items, outline, arrays)
        self._take_settings(groups_before, outline, arrays)
        if with_outputs:
            _take_outputs(outputs, outline, arrays)
        self._devices.update({name: array.device for name, array in arrays.items()})
        return {**arrays, _OUTLINE: outline._replace(has_loss=bool(outputs), stops=stops)}

    def replay(self, record: Record, note_difference: Callable[[str], None]) -> dict[str, Any]:
        """Applies a record's effects to the module and the trainer, and returns the outputs of its pass.

        Args:
            note_difference: Takes a clause about a difference from one machine, and tells the user of it.
        """
        outline: _Outline = record[_OUTLINE]
        fill = partial(filled, arrays=record, devices=self._devices)
        for clause in outline.differences:
            note_difference(clause)
        for metric_path in outline.resets:
            self._module.get_submodule(metric_path).reset()
        for metric_path, addition in outline.metrics.items():
            metric_states.add(self._module.get_submodule(metric_path), fill(addition))
        for list_path in outline.emptied:
            self._list_at(list_path).clear()
        for list_path, items in outline.appended:
            self._list_at(list_path).extend(fill(items))
        for index, name, setting in outline.settings:
            self._groups[index][name] = fill(setting)
        for log in outline.logs:
            self._replay_log(log, fill)
        self._trainer.should_stop |= outline.stops
        # The loss of 0 is a placeholder. It remains only if no outputs were recorded, as no hook reads them.
        return {"loss": torch.zeros(()), **fill(outline.outputs)} if outline.has_loss else {}

    def _replay_log(self, log: _Log, fill: Callable[[Any], Any]) -> None:
        """Repeats a call of `self.log`. `fill` turns an outline into the value with the record's numbers."""
        is_metric = log.value is None
        value = self._module.get_submodule(log.options["metric_attribute"]) if is_metric else fill(log.value)
        options = dict(log.options)
        # The record lacks this function, and Lightning requires the same options in all calls for one name.
        options["sync_dist_fn"] = self._trainer.strategy.reduce
        options["reduce_fx"] = _REDUCTIONS.get(options["reduce_fx"], options["reduce_fx"])
        self._results.log(log.hook, log.name, value, batch_size=fill(log.batch_size), **options)

    def _list_at(self, path: _Path) -> Any:
        """Returns the module's list at a path. It adds the list if only another rank's pass has created it."""
        name = path[0]
        if getattr(self._module, name, None) is None:
            setattr(self._module, name, [] if len(path) == 1 else defaultdict(list))
        attribute = getattr(self._module, name)
        return attribute if len(path) == 1 else attribute.setdefault(path[1], [])

    def _take_log(
        self, outline: _Outline, arrays: dict[str, Any], hook: str, name: str, value: Any, **options: Any
    ) -> None:
        """Records a call of `self.log`. It replaces the method to which Lightning passes the checked value."""
        del options["sync_dist_fn"], options["sync_dist_group"]  # These cannot be sent to other ranks.
        reduction = options["reduce_fx"]
        if not isinstance(reduction, str):
            # A function is sent by its name. An unknown one becomes "custom", which Lightning refuses in `replay`.
            options["reduce_fx"] = next(
                (key for key, function in _REDUCTIONS.items() if function is reduction), "custom"
            )
        is_tensor = isinstance(value, torch.Tensor)
        size = options.pop("batch_size")
        if size is not None:
            size = outline_of(size, f"the batch_size of {name}", arrays)
        elif is_tensor and options["on_epoch"] and reduction in ("mean", "avg", torch.mean):
            # Lightning weights an epoch's mean by this size. `_results.batch` is the whole micro-batch in every pass.
            size = self._batch_size_of(self._results.batch)
        value = outline_of(value, name, arrays) if is_tensor else None
        outline.logs.append(_Log(hook, name, value, size, options))

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return list(self._trainer.optimizers[0].param_groups)

    def _take_settings(
        self, earlier: list[dict[str, Any]], outline: _Outline, arrays: dict[str, Any]
    ) -> None:
        """Records what the pass has assigned in the optimizer's groups, such as learning rates, and undoes it."""
        for index, (group, before) in enumerate(zip(self._groups, earlier, strict=False)):
            for name, value in before.items():
                if group[name] is not value:
                    outline.settings.append((index, name, outline_of(group[name], name, arrays)))
                    group[name] = value

    def _lists(self) -> dict[_Path, list[Any]]:
        """Returns the lists among the module's attributes, and in those that are dictionaries."""
        found: dict[_Path, Any] = {}
        for name, value in vars(self._module).items():
            found[name,] = value
            if isinstance(value, dict) and len(value) <= _MAX_SEARCHED_KEYS:
                found.update({(name, key): item for key, item in value.items() if isinstance(key, str | int)})
        return {path: candidate for path, candidate in found.items() if type(candidate) is list}

    def _take_appended(
        self,
        ends: dict[_Path, _ListEnd],
        earlier_items: dict[_Path, list[Any]],
        outline: _Outline,
        arrays: dict[str, Any],
    ) -> None:
        """Moves the items that the pass has appended from the module's lists into the record.

        A list stays as it is, and is reported, if it has changed in another way or its new items cannot be recorded.

        Args:
            earlier_items: What each list that the pass may begin anew has held before it.
        """
        for path, items in self._lists().items():
            name = ".".join(map(str, path))
            earlier = earlier_items.get(path, [])
            is_renewed = len(items) < len(earlier) or not all(map(is_, items, earlier, strict=False))
            end = _ListEnd.of([]) if is_renewed or path not in ends else ends[path]
            clause = f"the values in {type(self._module).__name__}.{name} come from each host's own passes"
            if not end.is_intact_in(items):
                outline.differences.append(clause)
                continue
            if len(items) > end.length:
                try:
                    outline.appended.append((path, outline_of(items[end.length :], name, arrays)))
                except TypeError:
                    outline.differences.append(clause)
                    continue
                del items[end.length :]
            if is_renewed:
                outline.emptied.append(path)
                items.extend(earlier)  # The next slice of a check must find the list as this one did.


def _take_outputs(outputs: dict[str, Any], outline: _Outline, arrays: dict[str, Any]) -> None:
    """Adds the outputs of `training_step` to a record. An output that cannot be recorded becomes None."""
    for name, value in outputs.items():
        try:
            outline.outputs[name] = outline_of(value, name, arrays)
        except TypeError as error:
            outline.outputs[name] = None
            outline.differences.append(f"hooks get None for an output of training_step, because {error}")


@contextmanager
def _noting_direct_logs(loggers: list[Any], differences: list[str]) -> Iterator[None]:
    """Returns a context that notices the use of a logger without `self.log`, whose values cannot be merged."""
    clause = "what training_step gives to a logger without self.log comes from the writing host's own passes"

    def noting(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        if clause not in differences:
            differences.append(clause)
        return original(*arguments, **keywords)

    with ExitStack() as stack:
        for logger in loggers:
            stack.enter_context(wrapping(logger, log_metrics=noting))
            if isinstance(experiment := getattr(type(logger), "experiment", None), property):
                stack.enter_context(
                    overriding(type(logger), experiment=property(partial(noting, experiment.__get__)))
                )
        if hasattr(wandb := sys.modules.get("wandb"), "log"):
            stack.enter_context(wrapping(wandb, log=noting))
        yield
