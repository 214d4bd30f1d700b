"""Saves a trainer's last complete step without any other host, and restores it after a restart.

A rank can be interrupted wherever it waits for others, but never inside an update. The weights and the optimizer's
state therefore always belong to some complete step. That need not be the trainer's latest step: an algorithm that
`forecasts` takes a provisional step with the rank's own gradient, and applies the mean gradient during the next step.

The rest of the state, such as the counters, the scheduler and the generators, is small. A snapshot of it is taken after
every step. A save writes the weights and the optimizer's state with the snapshot of their step. For example, if the
trainer has counted 8 steps but the gradient of the eighth is still in flight, the snapshot of step 7 is saved.
"""

from __future__ import annotations

import inspect
import math
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import DefaultFlowCallback, ExportableState, TrainerState
from transformers.trainer_utils import TrainOutput

from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.interface.agent_messages import TimeLeft
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.gradients.named_algorithm import Synchroniser
from pushreduce.integrations.transformers_trainer.data_order import STATES_FILE
from pushreduce.integrations.transformers_trainer.divided_trainer import (
    DividedTrainer,
    Holder,
    replaced_method_clause,
)
from pushreduce.integrations.transformers_trainer.stages import (
    DataPosition,
    stages_of,
    without_epochs,
)
from pushreduce.overrides import overriding
from pushreduce.run.trainers import state_file
from pushreduce.run.trainers.saved_step import SavedStep
from pushreduce.run.trainers.totals import RunningTotals, Totals

if TYPE_CHECKING:
    from transformers.trainer import Trainer

_SECONDS_FOR_TOTALS = 1.0
"""The time for which an interrupted rank waits for the other ranks' losses of the step that it saves."""
_FLAGS = ("should_evaluate", "should_save", "should_training_stop")
"""The flags of the trainer's `control` that say what is still due after a step."""


class LastStep:
    """Restores and saves the state of one rank during one call of `train()`.

    The caller nests three calls:

    1. `restoring` loads the newest state that any host has.
    2. `watching` surrounds the trainer's loop. It takes a snapshot after each step, and saves both periodically and
       when the rank is interrupted.
    3. `finish` saves the final state with the loop's result. If a restarted script restores such a state, its loop
       takes no step, and `finish` returns the saved result.

    A method that takes `original` wraps a method of the trainer, which it receives in that argument.
    `_stages.serving` installs such wrappers for the duration of a context.

    Args:
        file: This host's file for the saved state.
        holder: The trainer's `PushReduceCallback`.
        ignored_keys: The argument `ignore_keys_for_eval` of `train()`.
    """

    def __init__(
        self,
        trainer: Trainer,
        ranks: Communicator,
        file: state_file.StateChoice,
        holder: Holder,
        ignored_keys: list[str] | None,
    ) -> None:
        self._ignored_keys = ignored_keys
        self._trainer = trainer
        self._has_own_logging = bool(replaced_method_clause(trainer, "_maybe_log_save_evaluate"))
        """Whether the script has replaced that method, which may then change the state after any step."""
        self._stages = stages_of(trainer)
        self._ranks = ranks
        self._holder = holder
        self._saved = SavedStep(trainer.model, ranks, file, self._synchroniser)
        self._snapshots: dict[int, dict[str, Any]] = {}
        """The snapshots of the last two steps, by step."""
        self._restored: dict[str, Any] = {}
        """The state that was read from the file. It is empty if none was restored."""
        self._last_snapshot: dict[str, Any] | None = None
        """The snapshot of the final step, once the last epoch has ended."""
        self._epoch = 0
        """The number of epochs that were complete at the last call of `on_epoch_end`."""
        self._last_step_of_epoch = -1
        """The latest step after which `on_epoch_end` is known to be no longer due."""
        self._changes = ExitStack()
        """The hooks and temporary changes that are undone when `watching` ends."""

    def _synchroniser(self) -> Synchroniser:
        assert self._holder.synchroniser is not None  # The loop creates it with the optimizer.
        return self._holder.synchroniser

    @property
    def _stateful_callbacks(self) -> list[Any]:
        """The callbacks that have a state to save, such as the counter of `EarlyStoppingCallback`."""
        return [
            callback
            for callback in self._trainer.callback_handler.callbacks
            if isinstance(callback, ExportableState)
        ]

    @property
    def _was_finished(self) -> bool:
        """Whether an earlier run of the script has completed this call of `train()`."""
        return "result" in self._restored

    # -- restoring -------------------------------------------------------------------------------------------------

    @contextmanager
    def restoring(self, own_checkpoint: str | None) -> Iterator[str | None]:
        """Restores the newest state, and yields the checkpoint from which the loop resumes. It is collective.

        That checkpoint is a temporary folder with only the trainer's counters and the generators. The rest is loaded
        from memory, by replacing the trainer's methods for loading.

        Args:
            own_checkpoint: The script's `resume_from_checkpoint`. It is yielded instead if no host has a state, or if
                it has the same step on all hosts and is newer than the state.

        Raises:
            UsageError: If no host has a state, and the hosts' checkpoints are from different steps.
        """
        trainer = self._trainer
        saved_step = self._saved.fetch_newest()  # It is 0 if no host has a state.
        checkpoint_step = 0
        if own_checkpoint:
            checkpoint_state = TrainerState.load_from_json(f"{own_checkpoint}/{TRAINER_STATE_NAME}")
            checkpoint_step = checkpoint_state.global_step
        checkpoint_steps = set(self._ranks.allgather(checkpoint_step))
        if not saved_step and len(checkpoint_steps) > 1:
            raise UsageError(
                f"the script resumes from step {max(checkpoint_steps)} on one host and from step "
                f"{min(checkpoint_steps)} on another: copy the checkpoint to all hosts"
            )
        is_checkpoint_newer = checkpoint_steps == {checkpoint_step} and checkpoint_step > saved_step
        if not saved_step or is_checkpoint_newer:
            yield own_checkpoint
            return
        self._restored = self._saved.load()
        self._saved.announce(
            "this call of train() is complete" if self._was_finished else f"resuming after step {saved_step}"
        )
        self._fetch_best_model()
        # `pushreduce run` removes its socket's folder when it ends, even if this process could not clean up.
        with (
            tempfile.TemporaryDirectory(dir=Path(client().assignment.socket).parent) as folder,
            self._stages.serving(
                "last step",
                _load_optimizer_and_scheduler=lambda *_: self._load_optimizer(),
                # The folder lacks the trainer's own file. `DividedTrainer` loads STATES_FILE instead.
                _load_rng_state=lambda *_: None,
                _load_callback_state=lambda _: self._load_callbacks(),
            ),
            self._stages.at_resumption("last step", self._position_in_data),
            # A restart must add no evaluation, and must skip the batches that have been trained on.
            overriding(trainer.args, eval_on_start=False, ignore_data_skip=False),
        ):
            self._trainer_state().save_to_json(f"{folder}/{TRAINER_STATE_NAME}")
            torch.save(self._restored["generators"], f"{folder}/{STATES_FILE}")
            yield folder

    def _fetch_best_model(self) -> None:
        """Gives the best checkpoint to the hosts that have arrived since it was written. It is collective."""
        arguments = self._trainer.args
        best = self._restored["trainer"].get("best_model_checkpoint")
        if not (best and arguments.load_best_model_at_end) or self._was_finished:
            return
        folder = Path(arguments.output_dir, Path(best).name)
        if not state_file.fetch_model(folder, self._ranks):
            self._restored["trainer"].update(best_metric=None, best_global_step=None)
            if self._ranks.local_rank == 0:
                say(
                    f"pushreduce: warning: no host has {folder}, so load_best_model_at_end takes the best of the later "
                    "checkpoints. To include that one, stop the job and copy it to any host"
                )

    def _trainer_state(self) -> TrainerState:
        """Returns the restored `TrainerState`, with the path that its best checkpoint has on this host."""
        state = TrainerState()
        vars(state).update(self._restored["trainer"])  # Another host's version may have further fields.
        if state.best_model_checkpoint:
            name = Path(state.best_model_checkpoint).name
            folder = os.path.join(self._trainer.args.output_dir, name)
            # Without `load_best_model_at_end`, a host that has joined later does not get it.
            state.best_model_checkpoint = folder if os.path.isdir(folder) else None
        return state

    @property
    def _is_stream(self) -> bool:
        """Whether the training data are a stream, which means that they have no length.

        The integer part of the trainer's `state.epoch` then counts the completed epochs. Each step of the present epoch
        adds `1 / max_steps` to it. With `max_steps=100`, an `epoch` of 2.3 means 30 steps into the third epoch.
        """
        # Transformers sets this number of epochs for data without a length, and stops at `max_steps` instead.
        return bool(self._trainer.state.num_train_epochs == sys.maxsize)

    def _position_in_data(self, found: DataPosition) -> DataPosition:
        """Returns where in the data the loop resumes, given the position that the trainer has found.

        Only the position in a stream is corrected, because the trainer assumes that a stream is in its first epoch.
        """
        if not self._is_stream:
            return found
        state = self._trainer.state
        return DataPosition(num_epochs=int(state.epoch), num_steps=round(state.epoch % 1 * state.max_steps))

    def _load_optimizer(self) -> None:
        """Gives the optimizer, the scheduler and the gradient scaler their restored states."""
        trainer = self._trainer
        state = self._restored.pop("optimizer")
        trainer.optimizer.load_state_dict(state)
        trainer.lr_scheduler.load_state_dict(self._restored["scheduler"])
        if trainer.accelerator.scaler is not None and self._restored["scaler"]:
            trainer.accelerator.scaler.load_state_dict(self._restored["scaler"])

    def _load_callbacks(self) -> None:
        """Gives the stateful callbacks their restored attributes, which were saved in the same order."""
        for callback, attributes in zip(self._stateful_callbacks, self._restored["callbacks"], strict=True):
            vars(callback).update(attributes)

    def _catch_up(self) -> None:
        """Runs the evaluation, the checkpoint and `on_epoch_end`, if they were still due after the restored step."""
        trainer = self._trainer
        snapshot = self._restored
        loss = torch.zeros((), device=trainer.args.device)

        def evaluate_and_save_if_due() -> None:
            # This run has taken no step, so the loss is a placeholder. The three Nones are the gradient
            # norm, the trial of a hyperparameter search, and the epoch.
            trainer._maybe_log_save_evaluate(
                loss, None, trainer.model, None, None, self._ignored_keys, time.time()
            )

        vars(trainer.control).update(snapshot["control"])
        if not snapshot["ends_epoch"]:
            self._last_step_of_epoch = trainer.state.global_step
        evaluate_and_save_if_due()
        if snapshot["ends_epoch"]:
            trainer.control = trainer.callback_handler.on_epoch_end(
                trainer.args, trainer.state, trainer.control
            )
            evaluate_and_save_if_due()

    # -- noting ----------------------------------------------------------------------------------------------------

    @contextmanager
    def watching(self, divided: DividedTrainer) -> Iterator[None]:
        """Returns the context for the trainer's loop, in which snapshots are taken and an interruption saves one."""
        self._divided = divided  # The snapshots take the states of the data's generators from it.
        with (
            self._stages.serving(
                "last step",
                on_train_begin=self._begin,
                _maybe_log_save_evaluate=self._after_step,
                on_epoch_end=self._end_epoch,
            ),
            self._stages.after_last_epoch("last step", self._before_best_model),
            self._saved.saving_if_interrupted(self._save),
            self._changes,
        ):
            yield

    def _begin(self, original: Callable[..., Any], *arguments: Any) -> Any:
        """Wraps `on_train_begin`, and starts counting the optimizer's updates. It is collective.

        After a restart, it also continues the W&B run, does what was still due after the restored step, and makes the
        loop skip its epochs if that step was the last.
        """
        trainer = self._trainer
        self._first_step = trainer.state.global_step
        """The number of steps that were complete when this run of the loop began."""
        self._saved.num_updates = self._first_step
        totals = self._restored.get("totals")  # The states of earlier releases have none.
        self._totals = RunningTotals(trainer, self._ranks, totals and Totals(*totals))
        self._changes.enter_context(self._saved.counting_updates())
        with _continuing_wandb_run(self._restored.get("wandb_run")):
            trainer.control = original(*arguments)
        # Only one rank reports to W&B. All hosts save its run's ID, since a restart may use any host's state.
        run = getattr(sys.modules.get("wandb"), "run", None) if client().assignment.reports else None
        run_ids_by_rank = coordinator_of(self._ranks).all_gather_object(
            "the start of train()", run and run.id
        )
        self._wandb_run = run_ids_by_rank[0]
        self._began_at = time.monotonic()
        if self._restored:
            self._catch_up()
        if trainer.control.should_training_stop:  # A restored step may have been the last.
            self._changes.enter_context(without_epochs(trainer))
            self._totals.include_earlier_steps(unlogged_loss=0.0)
        if self._was_finished:
            # The checkpoints may belong to a later `train()` by now, so none of them may be loaded or deleted.
            self._changes.enter_context(
                overriding(trainer.args, load_best_model_at_end=False, save_total_limit=None)
            )
        return trainer.control

    def _end_epoch(self, original: Callable[..., Any], *arguments: Any) -> Any:
        """Wraps `on_epoch_end`, and remembers that it has run, so that a restart does not repeat it."""
        control = original(*arguments)
        self._last_step_of_epoch = self._trainer.state.global_step
        self._epoch = math.ceil(self._trainer.state.epoch or 0)
        return control

    def _after_step(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> None:
        """Wraps `_maybe_log_save_evaluate`, to take a snapshot, report the progress, and save if that is due.

        The snapshot says whether an evaluation and a checkpoint are still due, in case the rank is interrupted
        during them. A second one replaces it if the trainer has logged, evaluated or saved. If an interruption has
        already arrived, the process saves and ends right after the first snapshot.
        """
        state = self._trainer.state
        self._totals.note_step(arguments[0], self._divided.unmerged_tokens)
        self._take_snapshot()
        client().stop_if_interrupted()
        control = self._trainer.control
        is_any_due = control.should_log or control.should_evaluate or control.should_save
        num_logs = len(state.log_history)
        original(*arguments, **keywords)
        # The calls of `log` that the passes have made are repeated here too.
        if is_any_due or len(state.log_history) != num_logs or self._has_own_logging:
            self._take_snapshot()
        if num_steps := state.global_step - self._first_step:
            seconds_per_step = (time.monotonic() - self._began_at) / num_steps
            self._saved.after_step((state.max_steps - state.global_step) * seconds_per_step, self._save)

    def _before_best_model(self, unlogged_loss: torch.Tensor) -> None:
        """Keeps the final step's snapshot for `finish`. It runs after the last epoch, and is collective.

        If the trainer is about to load its best model, it first saves the final step, and then drops all snapshots.
        """
        trainer = self._trainer
        client().tell(TimeLeft(0.0))
        self._totals.include_earlier_steps(float(unlogged_loss))
        with self._synchroniser().consensus():
            if trainer.args.load_best_model_at_end:
                self._save()
        self._last_snapshot = self._snapshots.get(trainer.state.global_step)
        if trainer.args.load_best_model_at_end:  # The best model's weights belong to no snapshot.
            self._snapshots = {}

    def finish(self, result: TrainOutput) -> TrainOutput:
        """Saves the final state with the loop's result, and returns that result.

        If an earlier run of the script has already completed this call of `train()`, it restores that run's
        `TrainerState` and returns that run's result instead.
        """
        trainer = self._trainer
        client().tell(TimeLeft(0.0))
        if self._was_finished:
            vars(trainer.state).update(vars(self._trainer_state()))
            return TrainOutput(*self._restored["result"])
        # If this run has taken no step, the restored state serves as the snapshot of the final step.
        if snapshot := self._last_snapshot or self._restored:
            ended = {
                "control": {"should_training_stop": True},
                "ends_epoch": False,
                "trainer": vars(trainer.state),
            }
            # The end counts as a further step, so that this state is newer than any host's state of the last step.
            self._write(trainer.state.global_step + 1, {**snapshot, **ended, "result": list(result)})
        return result

    def _take_snapshot(self) -> None:
        """Copies the small part of the state for the trainer's present step, and notes the step of the weights."""
        trainer = self._trainer
        state = trainer.state
        control = trainer.control
        step = state.global_step
        self._saved.num_updates = step - 1 if self._saved.is_update_pending else step
        if step == self._first_step:  # This run has taken no step yet, so there is nothing new to save.
            return
        is_last_of_epoch = control.should_training_stop or float(state.epoch).is_integer()
        self._snapshots.pop(step - 2, None)  # The weights are at most one step behind the trainer.
        self._snapshots[step] = {
            "trainer": {**vars(state), "log_history": list(state.log_history)},
            "control": {name: getattr(control, name) for name in _FLAGS},
            # This says whether `on_epoch_end` is still due.
            "ends_epoch": is_last_of_epoch and step != self._last_step_of_epoch,
            "callbacks": [callback.state().get("attributes", {}) for callback in self._stateful_callbacks],
            "groups": self._saved.groups(),
            "scheduler": deepcopy(trainer.lr_scheduler.state_dict()),
            "generators": self._divided.order.states(),
        }

    # -- saving ----------------------------------------------------------------------------------------------------

    def _save(self) -> None:
        """Saves the last step that the weights include, if this rank has all of its state. It does not communicate."""
        if not self._snapshots or not self._saved.has_current_state:
            return
        is_update_uncounted = self._saved.num_updates > self._trainer.state.global_step
        if is_update_uncounted:
            self._complete_step()
        if (snapshot := self._snapshots.get(self._saved.num_updates)) is not None:
            self._write(self._saved.num_updates, snapshot)

    def _write(self, step: int, snapshot: dict[str, Any]) -> None:
        """Writes the state of a step, with the entries that no snapshot needs to copy."""
        if self._ranks.local_rank > 0:  # Only the host's first rank writes, so no other waits for the totals.
            return
        scaler = self._trainer.accelerator.scaler
        patience_seconds = _SECONDS_FOR_TOTALS if client().was_interrupted.is_set() else 0.0
        others = {
            "totals": list(self._totals.at(snapshot["trainer"]["global_step"], patience_seconds)),
            "scaler": scaler and scaler.state_dict(),
            "wandb_run": self._wandb_run,
        }
        self._saved.write(step, snapshot | others)

    def _complete_step(self) -> None:
        """Counts and snapshots a step that was applied, but which the trainer had not counted when interrupted.

        It advances the trainer's scheduler and counters, which is safe only because the process is about to end.
        """
        trainer = self._trainer
        state = trainer.state
        # A scheduler that takes metrics, such as `ReduceLROnPlateau`, advances only after evaluations.
        if "metrics" not in inspect.signature(trainer.lr_scheduler.step).parameters:
            trainer.lr_scheduler.step()
        epochs_per_step = 1 / state.max_steps if self._is_stream else state.epoch / state.global_step
        # `max` matters when a stream's epoch has just ended, because `state.epoch` is still fractional then.
        # Rounding removes the floating-point error, so that `_take_snapshot` sees an integer at the end of an epoch.
        state.epoch = round(max(state.epoch, self._epoch) + epochs_per_step, 9)
        state.global_step += 1
        # This sets the flags that say whether an evaluation, a checkpoint or the end is due after the step.
        DefaultFlowCallback().on_step_end(trainer.args, state, trainer.control)
        self._take_snapshot()
        self._saved.num_updates = state.global_step


@contextmanager
def _continuing_wandb_run(run: str | None) -> Iterator[None]:
    """Returns a context in which the trainer continues the W&B run with this ID, instead of starting another."""
    wandb = sys.modules.get("wandb")
    # Setting WANDB_RUN_ID could be too late: W&B reads the environment only once, perhaps in `wandb.login()`.
    settings = wandb.setup().settings if wandb and run else None
    if settings is None or settings.run_id:  # There is no run to continue, or the user has named one.
        yield
        return
    previous_resume = settings.resume
    settings.run_id = run
    settings.resume = previous_resume or "allow"
    yield
    settings.run_id = None
    settings.resume = previous_resume
