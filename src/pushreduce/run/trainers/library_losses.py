"""Lists the losses of Transformers and TRL for which a micro-batch is known to be safe to split between ranks.

A loss that is not listed here must first pass an equivalence check, which cannot judge a model whose weights have 16
bits, as those of most language models do. The tests therefore run it in float32 for every entry of these lists.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.communication.runtime.host_facts import release
from pushreduce.communication.runtime.job.own_code import is_library_code
from pushreduce.gradients.splitting.rows import Count, Layout
from pushreduce.gradients.splitting.split import MEAN_OVER_ROWS, Reduction, Split
from pushreduce.integrations.transformers_trainer.divided_trainer import replaced_method_clause
from pushreduce.integrations.transformers_trainer.pass_logs import NUM_TOKENS

if TYPE_CHECKING:
    from transformers.trainer import Trainer

LANGUAGE_MODELS = (
    "CohereForCausalLM FalconForCausalLM Gemma2ForCausalLM Gemma3ForCausalLM GemmaForCausalLM GPT2LMHeadModel "
    "GPTNeoXForCausalLM GraniteForCausalLM LlamaForCausalLM MistralForCausalLM MixtralForCausalLM Olmo2ForCausalLM "
    "OPTForCausalLM Phi3ForCausalLM PhiForCausalLM Qwen2ForCausalLM Qwen3ForCausalLM Qwen3MoeForCausalLM "
    "SmolLM3ForCausalLM Starcoder2ForCausalLM"
).split()
"""The models whose loss under `Trainer` and `SFTTrainer` is the mean over the tokens that they must predict.

A mixture of experts counts only without its auxiliary load-balancing loss, which `output_router_logits` turns on.
"""
DPO_LOSSES = (
    "sigmoid sigmoid_norm hinge ipo exo_pair nca_pair robust sppo_hard apo_zero apo_down discopop"
).split()
"""The values of DPO's `loss_type` for which the loss is a mean over the pairs of answers."""

_METHODS_OF_LOSS = (
    "training_step _prepare_inputs compute_loss _compute_loss get_batch_loss_metrics concatenated_forward dpo_loss"
).split()
_TRL_WITH_KNOWN_METRICS = (1, 17)
"""The first release of TRL whose metrics per token are listed here. Earlier ones average some over other tokens."""


def layout_of(trainer: Trainer, inputs: Any) -> Layout:
    """Returns how the rows are arranged in the tensors of a micro-batch.

    From TRL 1.0 on, a tensor of DPO holds all chosen answers, and then all rejected ones. TRL 0.x has separate tensors
    such as "chosen_input_ids", so its rows come in one block, as for any other trainer.
    """
    has_two_blocks = _derives_from(trainer, "DPOTrainer") and "chosen_input_ids" not in inputs
    return Layout(num_blocks=2 if has_two_blocks else 1)


def known_split(trainer: Trainer, inputs: Any) -> Split | None:
    """Returns a `Split` for the trainer's loss, or None if that loss is not listed and so needs a check.

    The `Split` holds the layout of the inputs, and a `Reduction` for the gradient and for each logged metric, which
    says how the slices' values combine. A "sum" with a `Count` is a mean: each slice is weighted by its share of the
    count. For example, slices with 30 and 10 predicted tokens get the weights 0.75 and 0.25.
    """
    if not (isinstance(inputs, Mapping) and _has_standard_loss(trainer) and _is_listed(trainer.model)):
        return None
    layout = layout_of(trainer, inputs)
    if _derives_from(trainer, "DPOTrainer"):
        return Split(layout, MEAN_OVER_ROWS, _metrics_of_dpo()) if _has_listed_dpo_loss(trainer) else None
    # The weights below come from "labels", but a model that gets "shift_labels" computes its loss from those instead.
    if "labels" not in inputs or "shift_labels" in inputs:
        return None
    # "next labels" counts the labels other than -100, without each row's first, which no earlier token predicts.
    mean_over_tokens = Reduction("sum", Count("labels", "next labels"))
    metrics = {NUM_TOKENS: Reduction("sum"), "mean_token_accuracy": mean_over_tokens}
    if _derives_from(trainer, "SFTTrainer") and _has_known_metrics():
        metrics["entropy"] = mean_over_tokens
    return Split(layout, mean_over_tokens, metrics)


def _derives_from(trainer: Trainer, name: str) -> bool:
    """Returns whether the trainer is an instance of TRL's class with this name, without importing TRL."""
    return any(base.__name__ == name and base.__module__.startswith("trl.") for base in type(trainer).__mro__)


def _has_standard_loss(trainer: Trainer) -> bool:
    """Returns whether only the libraries' code computes the loss, without label smoothing or an auxiliary term."""
    names = [name for name in _METHODS_OF_LOSS if hasattr(trainer, name)]
    methods = (getattr(trainer, name) for name in names)
    has_own_method = replaced_method_clause(trainer, *names) or not all(map(is_library_code, methods))
    has_other_terms = trainer.label_smoother or getattr(trainer, "aux_loss_enabled", False)
    return not (has_own_method or has_other_terms or trainer.compute_loss_func)


def _is_listed(model: nn.Module) -> bool:
    """Returns whether the model is one of `LANGUAGE_MODELS`, perhaps with adapters, and has its usual loss.

    A load-balancing loss, a learned prompt, batch normalisation, or any of the script's own code rules it out.
    """
    base: Any = getattr(model, "get_base_model", lambda: model)()
    if type(base).__name__ not in LANGUAGE_MODELS or getattr(base.config, "output_router_logits", False):
        return False
    if any(config.is_prompt_learning for config in getattr(model, "peft_config", {}).values()):
        return False  # The virtual tokens of a learned prompt make each row's first label count too.
    functions = [base.loss_function]
    for module in model.modules():
        functions += [module.forward, *torch_private.hooks_of(module)]
    return all(map(is_library_code, functions)) and not has_batch_statistics(model)


def _has_listed_dpo_loss(trainer: Trainer) -> bool:
    args = trainer.args
    names = [args.loss_type] if isinstance(args.loss_type, str) else args.loss_type
    has_other_terms = getattr(args, "rpo_alpha", None) or getattr(args, "use_liger_loss", False)
    return set(names) <= set(DPO_LOSSES) and not has_other_terms


def _metrics_of_dpo() -> dict[str, Reduction]:
    """Returns the reductions of the metrics that `DPOTrainer` logs, by their names."""
    means_over_pairs = (
        "rewards/chosen rewards/rejected rewards/accuracies rewards/margins logps/chosen logps/rejected"
    )
    metrics = {NUM_TOKENS: Reduction("sum"), **dict.fromkeys(means_over_pairs.split(), MEAN_OVER_ROWS)}
    if _has_known_metrics():
        # These are means over the tokens of one block of answers, or of both blocks for None.
        chosen = 0
        rejected = 1
        blocks = {
            "entropy": None,
            "mean_token_accuracy": chosen,
            "logits/chosen": chosen,
            "logits/rejected": rejected,
        }
        metrics |= {
            name: Reduction("sum", Count("completion_mask", "nonzero", block))
            for name, block in blocks.items()
        }
    return metrics


def _has_known_metrics() -> bool:
    """Returns whether the installed TRL averages its metrics per token in the way that this module assumes."""
    major, minor, *_ = release("trl").split(".")
    return (int(major), int(minor)) >= _TRL_WITH_KNOWN_METRICS
