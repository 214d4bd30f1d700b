"""The warnings at the start of a run that probably cannot learn."""

from __future__ import annotations

from pushreduce.research.training.run import Run

_FEW_STEPS = 50
_FEW_STEPS_IF_PRETRAINED = 10
_SCALING_THAT_NEEDS_WARM_UP = 2.0


def learning_warnings(run: Run) -> list[str]:
    """Returns a warning for each reason why the run probably cannot learn.

    These are not errors, because a short run is the usual way to try out a recipe.
    """
    return [*_step_warnings(run), *warm_up_warnings(run), *_rate_warnings(run)]


def _step_warnings(run: Run) -> list[str]:
    training = run.settings.training
    num_steps = max(1, round(training.epochs * run.workload.num_train_samples / run.global_batch_size))
    if num_steps >= (_FEW_STEPS_IF_PRETRAINED if run.workload.is_pretrained else _FEW_STEPS):
        return []
    remedy = f"raise {_length_option(run)}"
    if training.max_steps is None and run.parts is not None:
        if run.global_batch_size > 1:
            remedy += ", or lower --global-batch-size"
    elif training.max_steps is None:
        if run.workload.batch_size_per_rank > 1:
            remedy += ", or lower --batch-size-per-rank"
        if run.communicator.size > 1:
            remedy += ", or use fewer ranks"
    steps = f"{num_steps} steps" if num_steps > 1 else "one step"
    return [f"warning: the run takes only {steps}, which is probably too few to learn well: {remedy}"]


def warm_up_warnings(run: Run) -> list[str]:
    """Returns a warning if the run ends before the learning rate reaches its peak."""
    schedule = run.learning_rate
    if schedule.warmup_epochs <= schedule.epochs:
        return []
    name = "--warmup-epochs" if schedule.settings.warmup_epochs else "--warmup-steps"
    return [
        f"warning: the run ends before its learning-rate warm-up of {schedule.warmup_epochs:.3g} epochs is complete: "
        f"lower {name} or raise {_length_option(run)}"
    ]


def _rate_warnings(run: Run) -> list[str]:
    schedule = run.learning_rate
    scaling = schedule.peak / schedule.settings.base_lr
    is_scaled = schedule.settings.learning_rate is None and scaling >= _SCALING_THAT_NEEDS_WARM_UP
    if not is_scaled or schedule.warmup_epochs > 0 or run.resumed_from_samples:
        return []
    return [
        f"warning: the learning rate starts at {scaling:.3g} times --base-lr without a warm-up, which often keeps a "
        "model from learning: add --warmup-epochs or --warmup-steps, or give a lower --learning-rate"
    ]


def _length_option(run: Run) -> str:
    return "--max-steps" if run.settings.training.max_steps else "--epochs"
