"""Fine-tuning: a pretrained causal language model from Hugging Face, trained on the user's text or chats."""

from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.fine_tuning.sources import check_paths
from pushreduce.workloads.workload_spec import Metric, WorkloadSpec

SPEC = WorkloadSpec(
    name="fine_tuning",
    datasets=("fine-tuning",),
    summary="fine-tuning is your own text or chats for a pretrained language model, in the file or folder --data-dir",
    builder="pushreduce.workloads.fine_tuning.workload:partition_examples",
    metrics=(Metric("perplexity", "perplexity", higher_is_better=False),),
    default_model="HuggingFaceTB/SmolLM2-135M",
    sample_noun="sequences",
    settings=FineTuningSettings,
    uses={"data_dir": ("fine-tuning",)},
    check_paths=check_paths,
)
