"""Saves a trainer's last complete step without any other host, and restores it after a restart.

A rank can be interrupted wherever it waits for others, but never inside an update. The weights and the optimizer's
state therefore belong to some whole step, which behind a forecast is not the trainer's latest. The small rest of the
state is noted after every step, and the note that fits is saved with them.
"""

from __future__ import annotations

import inspect
import math
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import DefaultFlowCallback, ExportableState, TrainerState
from transformers.trainer_utils import TrainOutput

from pushreduce.communication.interface.agent_messages import Interruption, Progress
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.engine.batches.divided import DividedScript
from pushreduce.engine.collectives.coordinator import coordinator_of
from pushreduce.engine.optimizer import DistributedOptimizer
from pushreduce.engine.resuming.part import STATE_KEY, for_other_hosts
from pushreduce.integrations.accelerate import distributed_optimizer_in
from pushreduce.integrations.attached import state_file
from pushreduce.integrations.overrides import overriding
from pushreduce.integrations.transformers_trainer.data_order import STATES_FILE
from pushreduce.integrations.transformers_trainer.divided_trainer import DividedTrainer
from pushreduce.integrations.transformers_trainer.stages import (
    DataPosition,
    stages_of,
    without_epochs,
)

_SECONDS_BETWEEN_SAVES = 60.0
_MAX_SAVING_SHARE = 0.01
"""These saves serve only if all hosts lose their power at once."""
_FLAGS = ("should_evaluate", "should_save", "should_training_stop")


class LastStep:
    """One rank's side during one `train()`. A method that takes `original` wraps one of the trainer's."""

    def __init__(
        self, trainer: Any, ranks: Communicator, file: state_file.Choice, ignored_keys: list[str] | None
    ) -> None:
        self._ignored_keys = ignored_keys
        self._trainer = trainer
        self._stages = stages_of(trainer)
        self._ranks = ranks
        self._file = file
        self._path = file.path
        self._notes: dict[int, dict[str, Any]] = {}
        self._restored: dict[str, Any] = {}
        self._num_applied = 0
        """The number of steps that the weights and the optimizer's state include."""
        self._last_note: dict[str, Any] | None = None
        self._epoch = 0
        self._last_step_of_epoch = -1
        self._next_save_at = time.monotonic() + _SECONDS_BETWEEN_SAVES
        self._changes = ExitStack()

    @property
    def _optimizer(self) -> DistributedOptimizer:
        optimizer = distributed_optimizer_in(self._trainer.optimizer)
        assert optimizer is not None
        return optimizer

    @property
    def _stateful_callbacks(self) -> list[Any]:
        return [
            each for each in self._trainer.callback_handler.callbacks if isinstance(each, ExportableState)
        ]

    # -- restoring -------------------------------------------------------------------------------------------------

    @contextmanager
    def restoring(self, own_checkpoint: str | None) -> Iterator[str | None]:
        """Yields the checkpoint from which the trainer's loop resumes. Without a state, it is the script's own."""
        trainer = self._trainer
        step = state_file.fetch_newest(self._file, self._ranks)
        own = (
            TrainerState.load_from_json(f"{own_checkpoint}/{TRAINER_STATE_NAME}").global_step
            if own_checkpoint
            else 0
        )
        own_steps = set(self._ranks.allgather(own))
        if not step and len(own_steps) > 1:
            raise UsageError(
                f"the script resumes from step {max(own_steps)} on one host and from step {min(own_steps)} on another: "
                "copy the checkpoint to all hosts"
            )
        if not step or (own_steps == {own} and own > step):
            yield own_checkpoint
            return
        self._restored = state_file.read(self._path)
        if self._ranks.local_rank == 0:
            action = (
                "this call of train() is complete"
                if "result" in self._restored
                else f"resuming after step {step}"
            )
            say(f"pushreduce: {action}. To start afresh, delete {self._path.parent} on all hosts")
        tensors = dict([*trainer.model.named_parameters(), *trainer.model.named_buffers()])
        for name, values in self._restored.pop("weights").items():
            tensors[name].data.copy_(values)
        with (
            tempfile.TemporaryDirectory(dir=Path(client().assignment.socket).parent) as folder,
            self._stages.serving(
                "last step",
                _load_optimizer_and_scheduler=lambda *_: self._load_optimizer(),
                _load_rng_state=lambda *_: None,
                _load_callback_state=lambda _: self._load_callbacks(),
            ),
            self._stages.at_resumption("last step", self._position_in_data),
            overriding(trainer.args, eval_on_start=False, ignore_data_skip=False),
        ):
            self._trainer_state().save_to_json(f"{folder}/{TRAINER_STATE_NAME}")
            torch.save(self._restored["generators"], f"{folder}/{STATES_FILE}")
            yield folder

    def _trainer_state(self) -> TrainerState:
        state = TrainerState()
        vars(state).update(self._restored["trainer"])  # Another host's version may have further fields.
        if state.best_model_checkpoint:
            name = Path(state.best_model_checkpoint).name
            folder = os.path.join(self._trainer.args.output_dir, name)
            # A host that has arrived since then lacks it.
            state.best_model_checkpoint = folder if os.path.isdir(folder) else None
        return state

    @property
    def _is_stream(self) -> bool:
        """The trainer's epoch then counts the passes, plus the share of all steps that the present one has had."""
        return bool(self._trainer.state.num_train_epochs == sys.maxsize)

    def _position_in_data(self, found: DataPosition) -> DataPosition:
        """The trainer would take a stream to be in its first pass."""
        if not self._is_stream:
            return found
        state = self._trainer.state
        return DataPosition(int(state.epoch), round(state.epoch % 1 * state.max_steps))

    def _load_optimizer(self) -> None:
        trainer, state = self._trainer, self._restored.pop("optimizer")
        trainer.optimizer.load_state_dict(state)
        trainer.lr_scheduler.load_state_dict(self._restored["scheduler"])
        if trainer.accelerator.scaler is not None and self._restored["scaler"]:
            trainer.accelerator.scaler.load_state_dict(self._restored["scaler"])

    def _load_callbacks(self) -> None:
        for callback, attributes in zip(self._stateful_callbacks, self._restored["callbacks"], strict=True):
            vars(callback).update(attributes)

    def _catch_up(self) -> None:
        """Makes the evaluations and checkpoints that were still due after the restored step."""
        trainer, note = self._trainer, self._restored
        loss = torch.zeros((), device=trainer.args.device)

        def act() -> None:
            trainer._maybe_log_save_evaluate(
                loss, None, trainer.model, None, None, self._ignored_keys, time.time()
            )

        vars(trainer.control).update(note["control"])
        if not note["ends_epoch"]:
            self._last_step_of_epoch = trainer.state.global_step
        act()
        if note["ends_epoch"]:
            trainer.control = trainer.callback_handler.on_epoch_end(
                trainer.args, trainer.state, trainer.control
            )
            act()

    # -- noting ----------------------------------------------------------------------------------------------------

    @contextmanager
    def watching(self, divided: DividedTrainer) -> Iterator[None]:
        """Returns the context in which the trainer's loop runs."""
        self._divided = divided
        with (
            self._stages.serving(
                "last step",
                on_train_begin=self._begin,
                _maybe_log_save_evaluate=self._after_step,
                on_epoch_end=self._end_epoch,
            ),
            self._stages.after_last_epoch("last step", self._before_best_model),
            overriding(client(), save=self._save),
            self._changes,
        ):
            if (
                threading.current_thread() is threading.main_thread()
            ):  # A machine's shutdown signals every process.
                stop = Interruption(is_loss=True, is_final=True)
                before = signal.signal(signal.SIGTERM, lambda *_: client().interrupt(stop))
                self._changes.callback(signal.signal, signal.SIGTERM, before)
            yield
        client().stop_if_interrupted(only_for_good=True)

    def _begin(self, original: Callable[..., Any], *arguments: Any) -> Any:
        trainer = self._trainer
        self._num_applied = self._first_step = trainer.state.global_step
        self._changes.enter_context(self._optimizer.wrapped.register_step_post_hook(self._count_update))
        with _continuing_wandb_run(self._restored.get("wandb_run")):
            trainer.control = original(*arguments)
        run = getattr(sys.modules.get("wandb"), "run", None) if client().assignment.reports else None
        self._wandb_run = coordinator_of(self._ranks).meet("the start of train()", run and run.id)[0]
        self._began_at = time.monotonic()
        if self._restored:
            self._catch_up()
        if trainer.control.should_training_stop:  # A restored step may have been the last.
            self._changes.enter_context(without_epochs(trainer))
        if "result" in self._restored:  # A later `train()` may have replaced the checkpoints with its own.
            self._changes.enter_context(
                overriding(trainer.args, load_best_model_at_end=False, save_total_limit=None)
            )
        return trainer.control

    def _count_update(self, *_: object) -> None:
        self._num_applied += 1

    def _end_epoch(self, original: Callable[..., Any], *arguments: Any) -> Any:
        control = original(*arguments)
        self._last_step_of_epoch = self._trainer.state.global_step
        self._epoch = math.ceil(self._trainer.state.epoch or 0)
        return control

    def _after_step(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> None:
        state = self._trainer.state
        self._note()
        client().stop_if_interrupted()
        original(*arguments, **keywords)
        self._note()
        now = time.monotonic()
        if num_steps := state.global_step - self._first_step:
            client().tell(
                Progress((state.max_steps - state.global_step) * (now - self._began_at) / num_steps)
            )
        if now > self._next_save_at:
            self._save()
            self._next_save_at = now + max(
                _SECONDS_BETWEEN_SAVES, (time.monotonic() - now) / _MAX_SAVING_SHARE
            )

    def _before_best_model(self, _loss: torch.Tensor) -> None:
        trainer = self._trainer
        client().tell(Progress(0.0))
        with self._optimizer.consensus():
            if trainer.args.load_best_model_at_end:
                self._save()
        self._last_note = self._notes.get(trainer.state.global_step)
        if trainer.args.load_best_model_at_end:  # Those weights belong to no note.
            self._notes = {}

    def finish(self, result: TrainOutput) -> TrainOutput:
        """Saves the loop's result, so that this call returns the same at once if the script is restarted later."""
        trainer = self._trainer
        client().tell(Progress(0.0))
        if "result" in self._restored:
            vars(trainer.state).update(vars(self._trainer_state()))
            return TrainOutput(*self._restored["result"])
        if note := self._last_note or self._restored:
            ended = {
                "control": {"should_training_stop": True},
                "ends_epoch": False,
                "trainer": vars(trainer.state),
            }
            self._write(trainer.state.global_step + 1, {**note, **ended, "result": list(result)})
        return result

    def _note(self) -> None:
        trainer, algorithm = self._trainer, self._optimizer.algorithm
        state, control = trainer.state, trainer.control
        step = state.global_step
        self._num_applied = step - (algorithm.forecasts and algorithm.is_in_flight)
        if step == self._first_step:
            return
        is_last = control.should_training_stop or float(state.epoch).is_integer()
        self._notes.pop(step - 2, None)
        self._notes[step] = {
            "trainer": {**vars(state), "log_history": list(state.log_history)},
            "control": {name: getattr(control, name) for name in _FLAGS},
            "ends_epoch": is_last and step != self._last_step_of_epoch,
            "callbacks": [each.state().get("attributes", {}) for each in self._stateful_callbacks],
            "groups": [
                {name: value for name, value in group.items() if name != "params"}
                for group in self._optimizer.param_groups
            ],
            "scheduler": deepcopy(trainer.lr_scheduler.state_dict()),
            "generators": self._divided.order.states(),
        }

    # -- saving ----------------------------------------------------------------------------------------------------

    def _save(self) -> None:
        if not self._notes or not self._has_whole_state():
            return
        if self._num_applied > self._trainer.state.global_step:
            self._complete_step()
        if (note := self._notes.get(self._num_applied)) is not None:
            self._write(self._num_applied, note)

    def _write(self, progress: int, note: dict[str, Any]) -> None:
        if self._ranks.local_rank > 0:
            return
        try:
            with self._optimizer.algorithm.without_forecast():
                state_file.write(self._path, progress, self._state_with(note), self._file.origin)
        except (OSError, UsageError) as error:
            say(
                f"pushreduce: warning: a restart may repeat many steps, because {self._path} cannot be saved ({error})"
            )

    def _has_whole_state(self) -> bool:
        """With local steps, a host that only follows the others has no current state of the optimizer."""
        algorithm, source = self._optimizer.algorithm, self._optimizer.batches.source
        if algorithm.replicas_are_identical or not isinstance(source, DividedScript):
            return True
        return source.shares.of_own_worker(algorithm) > 0

    def _complete_step(self) -> None:
        """Does the trainer's counting for an update after which this rank was interrupted. It will not continue."""
        trainer, state = self._trainer, self._trainer.state
        if "metrics" not in inspect.signature(trainer.lr_scheduler.step).parameters:
            trainer.lr_scheduler.step()
        share = 1 / state.max_steps if self._is_stream else state.epoch / state.global_step
        state.epoch = round(max(state.epoch, self._epoch) + share, 9)
        state.global_step += 1
        DefaultFlowCallback().on_step_end(trainer.args, state, trainer.control)
        self._note()
        self._num_applied = state.global_step

    def _state_with(self, note: dict[str, Any]) -> dict[str, Any]:
        model, scaler = self._trainer.model, self._trainer.accelerator.scaler
        of_optimizer = self._optimizer.consensus_state_dict()
        of_optimizer[STATE_KEY] = for_other_hosts(of_optimizer[STATE_KEY])
        for group, noted in zip(of_optimizer["param_groups"], note["groups"], strict=True):
            group.update(noted)
        trained = {*self._optimizer.algorithm.parameters.parameters}
        stored = model.state_dict().keys()
        weights = {name: each for name, each in model.named_parameters() if each in trained}
        return {
            **note,
            "weights": weights | {name: each for name, each in model.named_buffers() if name in stored},
            "optimizer": of_optimizer,
            "scaler": scaler and scaler.state_dict(),
            "wandb_run": self._wandb_run,
        }


@contextmanager
def _continuing_wandb_run(run: str | None) -> Iterator[None]:
    """Returns a context in which the trainer's callback continues that run instead of starting another."""
    wandb = sys.modules.get("wandb")
    # W&B reads its variables only once, which `wandb.login()` may have done long ago.
    settings = wandb.setup().settings if wandb and run else None
    if settings is None or settings.run_id:
        yield
        return
    resume = settings.resume
    settings.run_id = run
    settings.resume = resume or "allow"
    yield
    settings.run_id = None
    settings.resume = resume
