"""Follows a script that unfreezes parameters, or changes its optimizer's groups, during training.

An algorithm's messages have a fixed layout. All ranks therefore drain it with the groups that it knows, and replace it
by one for the new parameters, which starts at the consensus model and takes over its state (`carry_over.py`).
"""

from __future__ import annotations

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.worker.coordinator import RESTART, without_autograd
from pushreduce.optimizer.collectives.sync_batchnorm import synchronise_batchnorm
from pushreduce.optimizer.guards.carry_over import carry_over, places_in
from pushreduce.optimizer.guards.rank_local import keep_outside_local
from pushreduce.optimizer.guards.script_worker import ScriptWorker


def follow_optimizer(worker: ScriptWorker, *, in_step: bool) -> None:
    """Replaces the worker's algorithm if the optimizer trains other parameters now. If it does, this is collective."""
    if worker.is_in_consensus or not worker.algorithm.has_outdated_parameters():
        return
    if in_step or not worker.known.has_foreign():  # The script may be about to wrap a larger model.
        with worker.coordinator.lock, without_autograd():
            _replace_algorithm(worker)
        if worker.coordinator.communicator.size > 1:
            synchronise_batchnorm(worker.model, worker.coordinator, worker.algorithm.parameters.device)


def _replace_algorithm(worker: ScriptWorker) -> None:
    keep_outside_local(worker.model, worker.optimizer, has_others=worker.coordinator.communicator.size > 1)
    previous = worker.algorithm
    wanted = worker.known.wanted()
    # A state that was saved after such a change waits for the new algorithm.
    its_places = worker.other_loaded_places
    waiting = None if its_places is None else worker.loaded
    if waiting is not None:
        worker.loaded = waiting._replace(samples=None, own=None, common=None)
    elif worker.loaded is not None:  # The run that saved it went through the next drain with it.
        worker.coordinator.barrier(RESTART, drains=[previous.number])
    worker.known.agree_on(wanted, worker.coordinator)
    own_weights = [(parameter, parameter.to("cpu", copy=True)) for parameter in wanted if waiting is not None]
    state = previous.state_dict()
    common = previous.common_state()
    places = places_in(previous)
    state.pop("outer_weights", None)  # They begin anew, and need not outlive their algorithm.
    master_weights = worker.updates.master_weights
    has_grown = not set(wanted) <= set(worker.parameters)
    move_to_consensus(previous)
    worker.rebuild(wanted)
    if type(worker.algorithm) is type(previous):  # A forecast that no longer fits is replaced.
        carry_over(worker.algorithm, state, common, places)
        worker.updates.master_weights = master_weights
    for parameter, values in own_weights:
        parameter.data.copy_(values)
    worker.loaded = waiting
    worker.loaded_places = its_places
    if has_grown and waiting is None:
        worker.at_growth()


def move_to_consensus(algorithm: Algorithm) -> None:
    """Keeps the progress of all workers, since a new algorithm starts from the weights of rank 0."""
    if algorithm.replicas_are_identical:
        return
    with algorithm.consensus_after_finish():
        mean = algorithm.parameters.host_copies()
    algorithm.parameters.restore(mean)
