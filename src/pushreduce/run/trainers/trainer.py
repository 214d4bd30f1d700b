"""Connects a Transformers `Trainer` to the other hosts when it starts to train.

Until then, the script loads its model and data as on one machine, so no other host has to wait for it. The trainer
never learns of the other hosts, and so keeps its batch size, its schedule and its ways of saving.

`client()` is the connection to the process of `pushreduce run` that has started the script on this host. Inside
`stages_of(trainer).serving(label, name=wrapper)`, a call of the trainer's method `name` goes to `wrapper`, which
receives the original method before the call's own arguments.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from pushreduce import patches
from pushreduce.algorithms import AUTO
from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.remedies import note_unchanged_script
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.job import own_code
from pushreduce.integrations.transformers_trainer.stages import check_attributes, stages_of
from pushreduce.optimizer import process
from pushreduce.optimizer.resuming import plain_optimizer
from pushreduce.optimizer.resuming.part import starting_afresh
from pushreduce.run.trainers import earlier_states, facts, outputs, state_file

if TYPE_CHECKING:
    from transformers.trainer import Trainer

    from pushreduce.integrations.transformers import PushReduceCallback


def install() -> None:
    """Patches `Trainer.train`, so that every trainer in this process trains with the other hosts."""
    patches.install("transformers.trainer:Trainer.train", _train, layer="run")


def _train(original: Callable[..., Any], self: Any, *arguments: Any, **keywords: Any) -> Any:
    """Wraps `Trainer.train`, so that its inner loop runs through `_train_together`.

    A script that has called `pushreduce.init()` itself gets the unchanged method.
    """
    # `is_attached` distinguishes a connection that `_connect` has made from one that the script has made.
    has_script_connected = process.is_initialised() and not client().is_attached
    if has_script_connected:
        return original(self, *arguments, **keywords)
    shutdown.install_exception_hook(usage_errors_in_one_line=True)
    check_attributes(self)  # It refuses a release of Transformers that lacks what pushreduce wraps.
    with stages_of(self).serving("set-up", _inner_training_loop=partial(_train_together, self)):
        return original(self, *arguments, **keywords)


def _train_together(trainer: Trainer, loop: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    """Connects the hosts, restores their last saved step, and runs the trainer's loop with divided steps.

    In a divided step, each rank computes a share of the batch that one machine would compute.

    Args:
        loop: The trainer's original `_inner_training_loop`, which gets the remaining arguments.
    """
    # These imports are late because they need `transformers.trainer`, whose import is what loads this module.
    from pushreduce.integrations.transformers import PushReduceCallback
    from pushreduce.run.trainers.last_step import LastStep
    from pushreduce.run.trainers.unaware_trainer import UnawareTrainer, check

    check(trainer)
    ranks, file = _connect(trainer)
    outputs.share(trainer, ranks)
    callback = PushReduceCallback()
    last_step = LastStep(trainer, ranks, file, callback, keywords.get("ignore_keys_for_eval"))
    with (
        last_step.restoring(keywords.get("resume_from_checkpoint")) as checkpoint,
        _distributed(trainer, ranks, callback),
    ):
        divided = UnawareTrainer(trainer, checkpoint, callback, ranks)
        with divided.installed(), last_step.watching(divided):
            result = loop(*arguments, **{**keywords, "resume_from_checkpoint": checkpoint})
            return last_step.finish(result)


def _connect(trainer: Trainer) -> tuple[Communicator, state_file.StateChoice]:
    """Connects to the other hosts unless that is done, and checks that all have the same job. It is collective.

    It raises UsageError if the job's code, model, arguments or data differ between the hosts. Otherwise it returns the
    ranks' communicator, and the file in which this host saves the state of this call of `train()`.
    """
    trainer_facts = facts.of_trainer(trainer)
    all_facts = own_code.facts() | trainer_facts | facts.of_model(trainer.model)
    if not process.is_initialised():
        # `process.init` sends the facts and `resumption` to `pushreduce run`, so they are set first.
        client().facts.update(all_facts)
        client().is_attached = True
        note_unchanged_script(ALL_REDUCE.options)
        client().resumption = "on demand"  # The script can save its state whenever it is interrupted.
        process.init(worker="host", process_group=False)
    ranks = process.own_communicator()
    facts.compare(all_facts, ranks, "train()")
    # If one host's file is damaged, `build_on_all` raises its error on all ranks.
    choice = build_on_all(ranks, lambda: earlier_states.of_process().choose(trainer_facts, all_facts))
    return ranks, choice


@contextmanager
def _distributed(trainer: Trainer, ranks: Communicator, callback: PushReduceCallback) -> Iterator[None]:
    """Returns a context in which the trainer's optimizer trains together with the other hosts.

    By default, the optimizer stays plain. An algorithm that the user has named wraps it until the context ends.
    """
    from pushreduce.gradients.named_algorithm import stepped_by, synchroniser_for
    from pushreduce.integrations.accelerate import distributed_optimizer_in, with_own_data, without_accelerate
    from pushreduce.integrations.transformers import check_trainer

    def create_optimizer(original: Callable[..., Any], *arguments: Any) -> torch.optim.Optimizer:
        """Wraps `Trainer.create_optimizer`, and connects its result to the other hosts."""
        original(*arguments)
        assignment = client().assignment  # It has the algorithm and settings given to `pushreduce run`.
        plain = without_accelerate(trainer.optimizer)
        callback.synchroniser = synchroniser_for(
            trainer.model, plain, ranks, assignment.algorithm or AUTO, assignment.settings
        )
        trainer.optimizer = stepped_by(callback.synchroniser)
        return trainer.optimizer

    with_own_data.add(trainer.accelerator)  # This tells the checks that it is meant to see only one process.
    check_trainer(trainer)
    callback.closes_optimizer = True  # It then closes the synchroniser when the training ends.
    trainer.add_callback(callback)
    callback.attach(trainer)
    with stages_of(trainer).serving("set-up", create_optimizer=create_optimizer):
        yield
    trainer.remove_callback(callback)
    if (closed := distributed_optimizer_in(trainer.optimizer)) is not None:
        trainer.optimizer = closed.wrapped
        # This gives the plain optimizer a fresh state of the algorithm. Without one, a further `train()` would warn
        # that the state has been lost.
        algorithm_state = closed.state_keeper.save(with_own=False)  # It omits what only this rank has.
        plain_optimizer.load_part(closed.wrapped, starting_afresh(algorithm_state))
