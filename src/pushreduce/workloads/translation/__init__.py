"""Machine translation with a Transformer on parallel text, such as WMT English-German."""

from pushreduce.workloads.translation.settings import TranslationSettings
from pushreduce.workloads.workload_spec import Metric, WorkloadSpec

SPEC = WorkloadSpec(
    name="translation",
    datasets=("translation",),
    summary="translation is parallel text, prepared with pushreduce prepare-translation",
    builder="pushreduce.workloads.translation.workload:partition_translation",
    metrics=(Metric("bleu", "BLEU"), Metric("token_accuracy_percent", "token accuracy", "%")),
    default_model="transformer-tiny",
    sample_noun="tokens",
    settings=TranslationSettings,
    uses={"data_dir": ("translation",), "dropout": ("translation",)},
    check_paths=lambda data, _: data.require_data_dir(
        "put the text there and run pushreduce prepare-translation"
    ),
)
