"""Pipe-SGD: averaged gradients, each applied some steps late, so that their all-reduce hides behind whole steps."""

from collections.abc import Sequence
from math import prod

from pushreduce.algorithms.base.spec import AlgorithmSpec, num_factor_elements
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings


def _payload_model_sizes(settings: PipeSGDSettings, shapes: Sequence[Sequence[int]]) -> float:
    if settings.sent_rank is None:
        return 1.0
    return sum(num_factor_elements(settings.sent_rank, shape) for shape in shapes) / sum(map(prod, shapes))


def _memory_model_sizes(settings: PipeSGDSettings) -> float:
    """The pipeline; or what is kept, and the gradients that are made of factors. And weights before an update."""
    return (2.0 if settings.sent_rank else settings.pipeline_steps + 1.0) + (settings.damped_rank > 0)


SPEC = AlgorithmSpec(
    name="pipesgd",
    title="Pipe-SGD",
    summary="gradients averaged while the next steps compute, applied so much later, and damped",
    implementation="pushreduce.algorithms.pipesgd.algorithm:PipeSGD",
    settings=PipeSGDSettings,
    oracle="pushreduce.algorithms.pipesgd.oracle:replay",
    cost_model="pushreduce.algorithms.pipesgd.cost_model:VARIANTS",
    among_hosts=False,
    payload_description="the gradients, or with `--sent-rank` a part of low rank, by an all-reduce that has a step to end",
    traffic_model_sizes=2.0,
    payload_model_sizes=_payload_model_sizes,
    memory_model_sizes=_memory_model_sizes,
    exact="workers of one processor type stay identical, and give every mean gradient to the optimizer once",
    straggler="all wait for it, `--pipeline-steps` steps later",
    choose_when="SGD-AR's accuracy is wanted without its waiting, also of many workers or unlike data; "
    "`--sent-rank 8`: averaging takes several steps",
)
