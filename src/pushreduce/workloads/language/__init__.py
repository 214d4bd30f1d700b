"""Language modelling: next-token prediction on any text, read from tokenised shards."""

from pushreduce.workloads.language.settings import LanguageSettings
from pushreduce.workloads.workload_spec import Metric, WorkloadSpec

SPEC = WorkloadSpec(
    name="language",
    datasets=("text",),
    summary="text is your own text for a language model, prepared with pushreduce prepare-text",
    builder="pushreduce.workloads.language.workload:partition_text",
    metrics=(Metric("perplexity", "perplexity", higher_is_better=False),),
    default_model="gpt-tiny",
    sample_noun="sequences",
    settings=LanguageSettings,
    uses={"data_dir": ("text",), "dropout": ("text",)},
    check_paths=lambda data, _: data.require_data_dir("prepare the text with pushreduce prepare-text"),
)
