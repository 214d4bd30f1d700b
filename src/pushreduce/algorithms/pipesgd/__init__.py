"""Pipe-SGD: mean gradients are applied with a delay, so that their all-reduce overlaps whole steps."""

from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings


def _memory_model_sizes(settings: PipeSGDSettings) -> float:
    """Returns the memory of the pipeline and its residuals, plus a copy each for damping and look-ahead.

    Low-rank compression needs only one residual and the decompressed gradients. A forecast needs two messages, a copy
    of the weights, and a quarter of the optimizer's state, for which Adam's is counted.
    """
    if settings.forecast:
        return 4.5 if settings.is_compressed else 3.5
    pipeline = (settings.pipeline_steps + 1.0) * (1 + settings.is_compressed)
    return (
        (2.0 if settings.chosen_compression.rank else pipeline)
        + bool(settings.damped_rank)
        + (settings.look_ahead > 0)
    )


SPEC = AlgorithmSpec(
    name="pipesgd",
    title="Pipe-SGD",
    summary="gradients are averaged while the next steps compute, then applied with a delay",
    implementation="pushreduce.algorithms.pipesgd.algorithm:PipeSGD",
    implementation_of_settings=lambda settings: (
        "pushreduce.algorithms.pipesgd.forecasting:ForecastingPipeSGD" if settings.forecast else None
    ),
    settings=PipeSGDSettings,
    oracle="pushreduce.algorithms.pipesgd.oracle:replay",
    cost_model="pushreduce.algorithms.pipesgd.cost_model:VARIANTS",
    cost_model_of_settings="pushreduce.algorithms.pipesgd.cost_model:variant_of",
    among_hosts=False,
    payload_description="the gradients, or their low-rank factors with `--compression-rank`, by an "
    "all-reduce that overlaps the next step",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: settings.chosen_compression.share_of(shapes),
    memory_model_sizes=_memory_model_sizes,
    exact="workers with the same hardware stay identical and apply every mean gradient exactly once",
    straggler="all workers wait for it, `--staleness` steps later",
    choose_when="an all-reduce takes up to one step, or more with compression; add `--forecast`",
)
