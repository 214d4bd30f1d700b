"""Wraps each method of a Transformers `Trainer` once, and calls its clients in the order of `patches.TRAINER_METHODS`.

Each `TrainerClient` may add a handler around a method, which is called as `handler(proceed, *arguments)`, where
`proceed` calls the next client, and at last the trainer's own method. For example, `evaluate` has the clients
"consensus" and "own data". A call enters the handler of "consensus", which proceeds to the handler of "own data", which
proceeds to `Trainer.evaluate`. A client that has added no handler is skipped.

`TRAINER_METHODS` maps the dotted path of each method from the trainer, such as "accelerator.no_sync", to its clients
from the outermost to the innermost. `TRAINER_VALUES` lists the paths of the other attributes that pushreduce changes
for a while.

Recent releases of Transformers have a method for each stage of the loop. Up to the first releases of version 5, the
loop is a single method, and only the calls that it makes show where it is.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import transformers.trainer

from pushreduce.communication.interface.errors import UsageError
from pushreduce.overrides import overriding, wrapping
from pushreduce.patches import TRAINER_METHODS, TRAINER_VALUES, TrainerClient

if TYPE_CHECKING:
    from torch.utils.data import DataLoader
    from transformers.trainer import Trainer

Handler = Callable[..., Any]


def _method_name(path: str) -> str:
    """Returns the last name in a path, such as "no_sync" in "accelerator.no_sync"."""
    _owner_path, _, name = path.rpartition(".")
    return name


_PATHS = {_method_name(path): path for path in TRAINER_METHODS}
"""The path from the trainer to each method, by the method's name. "no_sync" has the path "accelerator.no_sync"."""
_STAGE_METHODS = ("_run_epoch", "_track_num_input_tokens")
"""The wrapped methods that exist only in the releases that have a method for each stage of the loop."""
_AT_RESUMPTION: tuple[TrainerClient, ...] = ("last step", "data order")
"""The clients of `TrainerStages.at_resumption`, in the order in which they are called."""
_AFTER_LAST_EPOCH: tuple[TrainerClient, ...] = ("division", "last step")
"""The clients of `TrainerStages.after_last_epoch`, in the order in which they are called."""


class DataPosition(NamedTuple):
    """A position in the training data: the number of completed epochs, and of completed steps in the next one."""

    num_epochs: int
    num_steps: int


def stages_of(trainer: Trainer) -> TrainerStages:
    """Returns the trainer's `TrainerStages`, which the first call creates."""
    if "_pushreduce_stages" not in vars(trainer):
        trainer._pushreduce_stages = TrainerStages(trainer)
    return trainer._pushreduce_stages


def check_attributes(trainer: Trainer) -> None:
    """Raises UsageError unless this release of Transformers has all that pushreduce replaces to divide a job."""
    for path in (*TRAINER_METHODS, *TRAINER_VALUES):
        is_expected = _has_stage_methods(trainer) or path not in _STAGE_METHODS
        if is_expected:
            _owner_of(trainer, path)  # It raises the error if the attribute is missing.


def _owner_of(trainer: Trainer, path: str) -> Any:
    """Returns the object that has the last attribute of a path such as "args.seed", or raises UsageError."""
    owner_path, _, name = path.rpartition(".")
    owner = attrgetter(owner_path)(trainer) if owner_path else trainer
    if not hasattr(owner, name):
        raise UsageError(
            f"pushreduce must replace {type(owner).__name__}.{name}, which Transformers {transformers.__version__} "
            "lacks: upgrade pushreduce, or install the Transformers that its requirements.txt names"
        )
    return owner


def _has_stage_methods(trainer: Trainer) -> bool:
    """Returns whether this release of Transformers has a method for each stage of the loop."""
    return hasattr(trainer, "_finalize_training")


class _WrappedMethod:
    """The wrapper of one method, with the handlers that it calls. The constructor installs the wrapper."""

    def __init__(self, trainer: Trainer, path: str) -> None:
        self._owner = _owner_of(trainer, path)
        self._name = _method_name(path)
        self._order = TRAINER_METHODS[path]
        self._was_assigned = self._name in vars(self._owner)
        """Whether the script has assigned the method to the object itself."""
        self._original = getattr(self._owner, self._name)
        self.handlers: dict[TrainerClient, Handler] = {}

        @functools.wraps(self._original)
        def wrapper(*arguments: Any, **keywords: Any) -> Any:
            # The chain is built from the inside out, and at each call, because handlers come and go.
            proceed = self._original
            for client in reversed(self._order):
                if client in self.handlers:
                    proceed = functools.partial(self.handlers[client], proceed)
            return proceed(*arguments, **keywords)

        self._wrapper = wrapper
        setattr(self._owner, self._name, wrapper)

    def unwrap(self) -> bool:
        """Restores the original method and returns True, or returns False if the script has replaced our wrapper."""
        if vars(self._owner).get(self._name) is not self._wrapper:
            return False
        if self._was_assigned:
            setattr(self._owner, self._name, self._original)
        else:
            delattr(self._owner, self._name)  # The method of the class becomes visible again.
        return True


class TrainerStages:
    """The wrappers of one trainer. A method is wrapped only while it has clients."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._methods: dict[str, _WrappedMethod] = {}
        self._at_resumption: dict[TrainerClient, Callable[[DataPosition], DataPosition]] = {}
        self._after_last_epoch: dict[TrainerClient, Callable[[torch.Tensor], None]] = {}
        self._steps_per_epoch = 1
        """The optimizer steps in an epoch, which `_note_steps_per_epoch` sets before `_resume` needs them."""
        self._has_epoch_ended = False
        """Whether `on_epoch_end` has run since the last call of `_maybe_log_save_evaluate`."""

    def add(self, client: TrainerClient, **handlers: Handler) -> None:
        """Calls the handlers around the named methods from now on, in place of the client's earlier ones."""
        for name, handler in handlers.items():
            path = _PATHS[name]
            assert client in TRAINER_METHODS[path], f"add {client!r} to the clients of {path} in patches.py"
            if name not in self._methods:
                self._methods[name] = _WrappedMethod(self._trainer, path)
            self._methods[name].handlers[client] = handler

    @contextmanager
    def serving(self, client: TrainerClient, **handlers: Handler) -> Iterator[None]:
        """Returns a context in which the handlers are called around the named methods."""
        self.add(client, **handlers)
        try:
            yield
        finally:
            for name in handlers:
                method = self._methods[name]
                del method.handlers[client]
                # A wrapper that cannot be removed is kept, because the script's replacement may call it.
                if not method.handlers and method.unwrap():
                    del self._methods[name]

    # -- events for which the trainer has no method ----------------------------------------------------------------

    def at_resumption(
        self, client: TrainerClient, action: Callable[[DataPosition], DataPosition]
    ) -> AbstractContextManager[None]:
        """Returns a context in which `action` is called once the loop has loaded a checkpoint's state.

        The action receives the position in the data, and returns the position from which the loop is to continue.
        """
        return self._listening(
            self._at_resumption,
            client,
            action,
            set_initial_training_values=self._note_steps_per_epoch,
            _load_callback_state=self._resume,
        )

    def after_last_epoch(
        self, client: TrainerClient, action: Callable[[torch.Tensor], None]
    ) -> AbstractContextManager[None]:
        """Returns a context in which `action` is called after the last epoch, before the best model is loaded.

        The action receives the tensor in which the trainer has added up the losses since its last log. It is not called
        if no epoch was left to run.
        """
        return self._listening(
            self._after_last_epoch,
            client,
            action,
            on_epoch_end=self._note_end_of_epoch,
            _maybe_log_save_evaluate=self._notice_last_epoch,
        )

    @contextmanager
    def _listening(
        self, actions: dict[TrainerClient, Any], client: TrainerClient, action: Any, **detectors: Handler
    ) -> Iterator[None]:
        """Returns a context in which the client's action is among the `actions` of an event.

        The `detectors` are the handlers that recognise the event. The context of its first client installs them.
        """
        with ExitStack() as stack:
            if not actions:
                stack.enter_context(self.serving("events", **detectors))
            actions[client] = action
            stack.callback(actions.pop, client)
            yield

    def _note_steps_per_epoch(self, proceed: Handler, *arguments: Any) -> Any:
        """Wraps `set_initial_training_values`, to read the number of steps in an epoch from its result."""
        values = proceed(*arguments)
        _num_epochs, self._steps_per_epoch, *_ = values
        return values

    def _resume(self, proceed: Handler) -> None:
        """Wraps `_load_callback_state`, which only a resuming loop calls, to run the actions of `at_resumption`."""
        proceed()
        state = self._trainer.state
        num_epochs, num_steps = divmod(state.global_step, self._steps_per_epoch)
        loaded = DataPosition(num_epochs, num_steps)
        position = loaded
        for client in sorted(self._at_resumption, key=_AT_RESUMPTION.index):
            position = self._at_resumption[client](position)
        if position != loaded:
            _pretend_step(state, position.num_epochs * self._steps_per_epoch + position.num_steps)

    def _note_end_of_epoch(self, proceed: Handler, *arguments: Any) -> Any:
        """Wraps `on_epoch_end`, so that `_notice_last_epoch` can tell an epoch's end from a step's."""
        self._has_epoch_ended = True
        return proceed(*arguments)

    def _notice_last_epoch(self, proceed: Handler, *arguments: Any, **keywords: Any) -> None:
        """Wraps `_maybe_log_save_evaluate`, to run the actions of `after_last_epoch` after its last call.

        The loop calls that method after every step, and once more after each `on_epoch_end`.
        """
        proceed(*arguments, **keywords)
        trainer = self._trainer
        unlogged_loss, _grad_norm, _model, _trial, epoch, *_ = arguments
        is_last = trainer.control.should_training_stop or epoch == trainer.state.num_train_epochs - 1
        if self._has_epoch_ended and is_last:
            for client in sorted(self._after_last_epoch, key=_AFTER_LAST_EPOCH.index):
                self._after_last_epoch[client](unlogged_loss)
        self._has_epoch_ended = False


def _pretend_step(state: Any, step: int) -> None:
    """Makes a resuming loop continue at the data of `step`, but keep its true count of steps.

    The loop derives its position in the data from `state.global_step`, and then calls `state.init_training_references`.
    The step is therefore changed now, and restored in that call.
    """
    true_step = state.global_step

    def restore(*arguments: Any) -> None:
        del state.init_training_references  # The call below then reaches the method of the class.
        state.global_step = true_step
        state.init_training_references(*arguments)

    state.global_step = step
    state.init_training_references = restore


def keeping_epoch_when_skipping(trainer: Trainer) -> AbstractContextManager[None]:
    """Returns a context in which a loader keeps its epoch when the trainer skips batches after resuming.

    Under version 4 of Transformers, the rest of that epoch would otherwise have the order of the first epoch.
    """

    def skip(original: Callable[..., Any], loader: DataLoader, num_batches: int) -> Any:
        rest = original(loader, num_batches)
        if hasattr(loader, "iteration"):  # This is Accelerate's name for a loader's epoch.
            rest.set_epoch(loader.iteration)
        return rest

    return (
        nullcontext()
        if _has_stage_methods(trainer)
        else wrapping(transformers.trainer, skip_first_batches=skip)
    )


@contextmanager
def without_epochs(trainer: Trainer) -> Iterator[None]:
    """Lets a loop that has been told to stop before its first step go straight to its end."""
    # None of these handlers proceeds to its method. An older release has no method for an epoch, so it runs
    # an empty epoch, at whose end it must not call callbacks, log, evaluate or save.
    skipped_method = "_run_epoch" if _has_stage_methods(trainer) else "_maybe_log_save_evaluate"
    with (
        stages_of(trainer).serving(
            "finished job",
            **{skipped_method: lambda *_, **__: None},
            get_batch_samples=lambda *_: ([], None),  # There are no micro-batches and no count of labels.
            on_epoch_end=lambda *_: trainer.control,
        ),
        wrapping(transformers.trainer.logger, warning=_unless_about_empty_epoch),
    ):
        yield


def _unless_about_empty_epoch(
    warn: Callable[..., None], message: Any, *arguments: Any, **keywords: Any
) -> None:
    """Passes a warning on, unless it is the trainer's complaint that an epoch had no samples."""
    if "a single sample" not in str(message):
        warn(message, *arguments, **keywords)


def counting_tokens_once(trainer: Trainer, num_ranks: int) -> AbstractContextManager[None]:
    """Corrects `num_input_tokens_seen`, which the trainer adds up over ranks that all see every micro-batch."""
    if _has_stage_methods(trainer):

        def track(proceed: Handler, inputs: Any) -> None:
            """Counts the tokens of the inputs, with a `gather` that returns only this rank's count."""
            with overriding(trainer.accelerator, gather=torch.atleast_1d):
                proceed(inputs)

        return stages_of(trainer).serving("token count", _track_num_input_tokens=track)

    # Older releases count inside the loop, so each event corrects what has been added since the previous one.
    corrected_total = 0

    def at_event(proceed: Handler, event: str, *arguments: Any, **keywords: Any) -> Any:
        """Divides the tokens added since the previous callback event by the number of ranks."""
        nonlocal corrected_total
        state = trainer.state
        if event != "on_train_begin":  # The initial count is 0 or a checkpoint's, and needs no correction.
            num_added = state.num_input_tokens_seen - corrected_total
            state.num_input_tokens_seen = corrected_total + num_added // num_ranks
        corrected_total = state.num_input_tokens_seen
        return proceed(event, *arguments, **keywords)

    return stages_of(trainer).serving("token count", call_event=at_event)
