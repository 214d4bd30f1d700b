"""Pipe-SGD: averaged gradients, each applied some steps late, so that their all-reduce hides behind whole steps."""

from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings
from pushreduce.algorithms.room import AlgorithmRoom

ROOM = AlgorithmRoom(
    name="pipesgd",
    title="Pipe-SGD",
    summary="gradients averaged while the next steps compute, and applied so much later",
    page="pushreduce.algorithms.pipesgd.page:PipeSGD",
    settings=PipeSGDSettings,
    oracle="pushreduce.algorithms.pipesgd.oracle:replay",
    timing="pushreduce.algorithms.pipesgd.timing:VARIANTS",
    among_hosts=False,
    travels="the gradients, by an all-reduce that is waited for `--pipeline-steps` steps later",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: 1.0,
    memory_model_sizes=lambda settings: settings.pipeline_steps + 1.0,
    exact="workers stay identical, and apply every mean gradient once",
    straggler="all wait for it, `--pipeline-steps` steps later",
    choose_when="workers must stay identical, and a gradient that is a step old does no harm (low rates)",
)
