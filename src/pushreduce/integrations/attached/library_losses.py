"""Lists the losses of Transformers and TRL whose micro-batches are cut by rows without a trial.

A trial computes a micro-batch both whole and in pieces, and compares the results. It cannot judge a model whose weights
have 16 bits, as most language models do. The tests run the trial in float32 for every entry instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.communication.runtime.host_facts import release
from pushreduce.integrations.cutting.cut import MEAN_OVER_ROWS, Cut, Reduction
from pushreduce.integrations.cutting.rows import Count, Layout
from pushreduce.integrations.transformers_trainer.divided_trainer import replaced_method_clause
from pushreduce.integrations.transformers_trainer.pass_logs import NUM_TOKENS

LANGUAGE_MODELS = (
    "CohereForCausalLM FalconForCausalLM Gemma2ForCausalLM Gemma3ForCausalLM GemmaForCausalLM GPT2LMHeadModel "
    "GPTNeoXForCausalLM GraniteForCausalLM LlamaForCausalLM MistralForCausalLM MixtralForCausalLM Olmo2ForCausalLM "
    "OPTForCausalLM Phi3ForCausalLM PhiForCausalLM Qwen2ForCausalLM Qwen3ForCausalLM Qwen3MoeForCausalLM "
    "SmolLM3ForCausalLM Starcoder2ForCausalLM"
).split()
"""The models whose loss under `Trainer` and `SFTTrainer` is a mean over the next labels, unless it balances experts."""
DPO_LOSSES = (
    "sigmoid sigmoid_norm hinge ipo exo_pair nca_pair robust sppo_hard apo_zero apo_down discopop"
).split()
"""The values of DPO's `loss_type` for which the loss is a mean over the pairs of answers."""

_LIBRARIES = (
    "torch transformers kernels trl peft accelerate bitsandbytes liger_kernel pushreduce contextlib".split()
)
_METHODS_OF_LOSS = (
    "training_step _prepare_inputs compute_loss _compute_loss get_batch_loss_metrics concatenated_forward dpo_loss"
).split()
_TRL_WITH_KNOWN_METRICS = (1, 17)
"""The first release of TRL whose metrics per token are listed here. Earlier ones average some over other tokens."""


def layout_of(trainer: Any, inputs: Any) -> Layout:
    """Returns the layout of a trainer's inputs. TRL 0.x keeps DPO's answers apart, and later ones concatenate them."""
    is_paired = _derives_from(trainer, "DPOTrainer") and "chosen_input_ids" not in inputs
    return Layout(num_blocks=2 if is_paired else 1)


def known_cut(trainer: Any, inputs: Any) -> Cut | None:
    """Returns how the trainer's loss is computed in pieces, or None if that loss is not listed."""
    if not (isinstance(inputs, Mapping) and _has_standard_loss(trainer) and _is_listed(trainer.model)):
        return None
    layout = layout_of(trainer, inputs)
    if _derives_from(trainer, "DPOTrainer"):
        return Cut(layout, MEAN_OVER_ROWS, _metrics_of_dpo()) if _has_listed_dpo_loss(trainer) else None
    if "labels" not in inputs or "shift_labels" in inputs:
        return None
    over_labels = Reduction("sum", Count("labels", "next labels"))
    metrics = {NUM_TOKENS: Reduction("sum"), "mean_token_accuracy": over_labels}
    if _derives_from(trainer, "SFTTrainer") and _has_known_metrics():
        metrics["entropy"] = over_labels
    return Cut(layout, over_labels, metrics)


def _derives_from(trainer: Any, name: str) -> bool:
    """Returns whether the trainer is an instance of TRL's class with this name, without importing TRL."""
    return any(each.__name__ == name and each.__module__.startswith("trl.") for each in type(trainer).__mro__)


def _has_standard_loss(trainer: Any) -> bool:
    """Returns whether only the libraries' code computes the loss, without label smoothing or an auxiliary term."""
    names = [each for each in _METHODS_OF_LOSS if hasattr(trainer, each)]
    methods = (getattr(trainer, each) for each in names)
    has_own_method = replaced_method_clause(trainer, *names) or not all(map(_is_of_libraries, methods))
    has_other_terms = trainer.label_smoother or getattr(trainer, "aux_loss_enabled", False)
    return not (has_own_method or has_other_terms or trainer.compute_loss_func)


def _is_listed(model: nn.Module) -> bool:
    """Returns whether the model is in `LANGUAGE_MODELS`, perhaps with adapters, and runs none of the script's code."""
    base: Any = getattr(model, "get_base_model", lambda: model)()
    if type(base).__name__ not in LANGUAGE_MODELS or getattr(base.config, "output_router_logits", False):
        return False
    if any(each.is_prompt_learning for each in getattr(model, "peft_config", {}).values()):
        return False  # The virtual tokens of a learned prompt make each row's first label count too.
    code = [base.loss_function]
    for each in model.modules():
        code += [each.forward, *torch_private.forward_hooks_of(each)]
    return all(map(_is_of_libraries, code)) and not has_batch_statistics(model)


def _is_of_libraries(function: Any) -> bool:
    """Returns whether a function and all that it wraps are the libraries' code.

    The module's name comes from the function's globals, because `functools.wraps` overwrites `__module__`.
    """
    if isinstance(function, partial):
        return _is_of_libraries(function.func)
    module = getattr(function, "__globals__", {}).get("__name__") or type(function).__module__
    library, _, _ = module.partition(".")
    if library not in _LIBRARIES:
        return False
    return not hasattr(function, "__wrapped__") or _is_of_libraries(function.__wrapped__)


def _has_listed_dpo_loss(trainer: Any) -> bool:
    args = trainer.args
    names = [args.loss_type] if isinstance(args.loss_type, str) else args.loss_type
    has_other_terms = getattr(args, "rpo_alpha", None) or getattr(args, "use_liger_loss", False)
    return set(names) <= set(DPO_LOSSES) and not has_other_terms


def _metrics_of_dpo() -> dict[str, Reduction]:
    """Returns the reductions of the metrics that `DPOTrainer` logs, by their names."""
    of_pairs = (
        "rewards/chosen rewards/rejected rewards/accuracies rewards/margins logps/chosen logps/rejected"
    )
    metrics = {NUM_TOKENS: Reduction("sum"), **dict.fromkeys(of_pairs.split(), MEAN_OVER_ROWS)}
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
            name: Reduction("sum", Count("completion_mask", "nonzero", each)) for name, each in blocks.items()
        }
    return metrics


def _has_known_metrics() -> bool:
    major, minor, *_ = release("trl").split(".")
    return (int(major), int(minor)) >= _TRL_WITH_KNOWN_METRICS
