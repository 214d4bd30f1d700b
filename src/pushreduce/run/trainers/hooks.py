"""Prepares a process before its script starts.

This module imports no large library. It registers patches that take effect when the script imports one. `client()` is
the connection to this host's agent, the process of `pushreduce run` that has started the script. Its `assignment` holds
what the agent has decided for this process, such as the seed.

A function that takes `original` replaces a library's function, which it receives in that argument.
"""

from __future__ import annotations

import atexit
import random
import sys
import traceback
import weakref
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, NoReturn

from pushreduce import patches
from pushreduce.communication.interface.agent_messages import Failed
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.job import config_files
from pushreduce.communication.runtime.launch import has_agent, is_under_ddp
from pushreduce.run.trainers import UNATTACHED
from pushreduce.run.trainers.loaded_weights import WeightsBeforeSteps
from pushreduce.settings.section import BAD_INPUT
from pushreduce.settings.wrapping import wrapped

if TYPE_CHECKING:
    from transformers.trainer import Trainer

_TRAINERS = {
    "transformers.trainer": "trainer",
    "lightning.pytorch": "lightning",
    "pytorch_lightning": "lightning",
}
"""For each library's module with a trainer, the module of this package that attaches to it."""
_UPLOADS = (
    "transformers.trainer:Trainer.init_hf_repo",
    "transformers.trainer:Trainer._push_from_checkpoint",
    "transformers.utils.hub:PushToHubMixin.push_to_hub",
    "huggingface_hub.hf_api:HfApi.create_commit",
    "huggingface_hub.hf_api:HfApi.upload_folder",
)
"""The methods that only the uploading process may run, each as "module:Class.method"."""
_PUSH_OF_TRAINER = "transformers.trainer:Trainer.push_to_hub"
_MAX_LONE_PASSES = 100
"""The number of backward passes that a script may run before it has connected to the other hosts.

A few are allowed, because some scripts initialise their adapters from gradients. The limit catches a loop that updates
the weights without an optimizer.
"""


def install() -> None:
    """Registers the patches for this process: those for a DDP program, or those for a script for one device."""
    config_files.watch()
    if is_under_ddp():  # The command is `pushreduce run --ddp`.
        import_module("pushreduce.run.ddp.hooks").install()
    elif has_agent():
        _attach_to_trainers()
    if has_agent():
        _guard_uploads()
        _note_errors()


def _attach_to_trainers() -> None:
    """Seeds the global generators, patches each trainer on import, and watches for a script that trains alone."""
    # Without a seed, each host and each restart would split the data and initialise the model differently.
    seed = client().assignment.seed
    random.seed(seed)
    patches.after_import("numpy.random", lambda: sys.modules["numpy.random"].seed(seed))
    patches.after_import("torch", lambda: sys.modules["torch"].manual_seed(seed))
    patches.after_import("torch", _LoneTraining)
    patches.after_import("torch", WeightsBeforeSteps().watch)
    for library, module in _TRAINERS.items():
        patches.after_import(library, partial(_attach, module))
    patches.after_import("pushreduce.optimizer.trainers", _register_comparison_of_ranks)
    patches.after_import("pushreduce.gradients.epochs", _register_store_of_loops)


def _guard_uploads() -> None:
    """Patches the functions that upload to the Hugging Face Hub, so that only one process in the job uploads."""
    replacements = dict.fromkeys(_UPLOADS, _if_uploading) | {_PUSH_OF_TRAINER: _push_or_only_save}
    for target, replacement in replacements.items():
        patch = partial(patches.install, target, replacement)
        module, _, _ = target.partition(":")
        patches.after_import(module, patch)


def _note_errors() -> None:
    """Tells the agent of the exception that ends this process, even if the script catches it and then exits."""

    def note(error: BaseException | None) -> None:
        if error is not None:
            client().notes.add_error("".join(traceback.format_exception(error)))

    def exit_process(original: Callable[[Any], NoReturn], status: Any = None, /) -> NoReturn:
        if status:
            note(sys.exc_info()[1])
        original(status)

    patches.install("sys:exit", exit_process, in_all_modules=False, layer="run")
    atexit.register(lambda: note(getattr(sys, "last_value", None)))


def _attach(module: str) -> None:
    """Imports the module of this package that has this name, and lets it patch its library's trainer."""
    import_module(f"pushreduce.run.trainers.{module}").install()


def _register_comparison_of_ranks() -> None:
    """Registers a check that runs on all ranks whenever they create a `DividedStep` or a `DistributedOptimizer`.

    The check raises UsageError if the ranks differ in the script's source files, or in the model's
    configuration, layers or dtypes. A script with its own training loop connects to the other hosts in
    `pushreduce.init()`. That is too early for the check, because the model may not have been built yet.
    """

    def compare(model: object, ranks: Any) -> None:
        # `facts` imports the optimizer's package, which is still being imported when this check is registered.
        from pushreduce.run.trainers import facts

        facts.compare_code_and_model(model, ranks)

    trainers = sys.modules["pushreduce.optimizer.trainers"]  # This function runs right after that import.
    # The constructor of `DistributedOptimizer` calls each entry with its model and the ranks' communicator.
    trainers.model_checks.append(compare)


def _register_store_of_loops() -> None:
    """Makes `DividedStep.epochs` keep its last complete step, and restore it after a restart."""

    def open_store(*arguments: Any) -> object:
        # This module imports the one whose import has just ended.
        from pushreduce.run.trainers.loop_state import LoopState

        return LoopState(*arguments)

    sys.modules["pushreduce.gradients.epochs"].stores.append(open_store)


def _if_uploading(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    """Runs an upload if this process is the one that uploads, and skips it otherwise."""
    return original(*arguments, **keywords) if client().may_upload() else None


def _push_or_only_save(
    original: Callable[..., Any], trainer: Trainer, *arguments: Any, **keywords: Any
) -> Any:
    """Wraps `Trainer.push_to_hub`, so that a process which must not upload only saves the model.

    A script may rely on that method for its local copy of the model.
    """
    if client().may_upload():
        return original(trainer, *arguments, **keywords)
    # Without `_internal_call`, `save_model` would call `push_to_hub` again if the arguments ask for uploads.
    trainer.save_model(_internal_call=True)
    return None


class _LoneTraining:
    """Ends a script that trains without the other hosts, since each host would get its own model.

    Creating it installs hooks on all backward passes and optimizer steps. The process has connected to the other hosts
    once `client().rendezvous` is set.
    """

    def __init__(self) -> None:
        self._num_passes = 0
        self._has_trained_together = False
        """Whether some step has been taken together with the other hosts."""
        self._dividing: Callable[[], Any] = lambda: None
        """A weak reference to an optimizer that gives the ranks their batches. While it is open, all is well."""
        import_module("torch.optim.optimizer").register_optimizer_step_pre_hook(self._before_step)
        # Without its own layer, this patch would keep the optimizer from installing its patch of `backward`.
        patches.install("torch.autograd:backward", self._backward, in_all_modules=False, layer="run")

    def _backward(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Wraps `torch.autograd.backward`, and ends a script that runs too many passes without connecting."""
        self._num_passes += 1
        if self._num_passes > _MAX_LONE_PASSES and client().rendezvous is None:
            _refuse()
        return original(*arguments, **keywords)

    def _before_step(self, *_: object) -> None:
        """Checks before any optimizer's step that a divided step or a `DistributedOptimizer` is open.

        If none is open, it ends the script, or only warns if the script has trained with the other hosts before. With
        several ranks, it also warns if no open optimizer gives them their batches. `pushreduce train` needs none.
        """
        if (dividing := self._dividing()) is not None and not dividing.is_closed:
            return
        if client().rendezvous is None:
            _refuse()
        from pushreduce.optimizer import process, trainers

        # `pushreduce train` connects without `pushreduce.init()`, and needs no such optimizer.
        if not process.is_initialised():
            return
        if trainers.open_means:
            self._has_trained_together = True
            return
        distributed_optimizers: list[Any] = list(trainers.optimizers)
        if open_optimizers := [optimizer for optimizer in distributed_optimizers if not optimizer.is_closed]:
            self._has_trained_together = True
            if with_divider := [optimizer for optimizer in open_optimizers if optimizer.batches.has_divider]:
                self._dividing = weakref.ref(with_divider[0])
            elif process.size() > 1:
                _warn(
                    "no DividedStep or prepared loader divides the batches, so each rank must load its own data"
                )
        elif self._has_trained_together:  # Ending the script might lose the model that it has trained.
            _warn("the script takes further steps outside its trainer, which each host computes by itself")
        else:
            _refuse()


def _refuse() -> None:
    """Ends the process with an error that tells the user how to make the hosts train together."""
    failure = Failed(f"error: the script trains, but {UNATTACHED}", exit_code=BAD_INPUT, is_printed=False)
    # This sends the message to the agent, and exits without an exception that the script could catch.
    client().end_with(failure, BAD_INPUT)


@cache
def _warn(text: str) -> None:
    """Prints a warning, once for each text."""
    print(wrapped(f"pushreduce: warning: {text}"), file=sys.stderr, flush=True)
