"""Calculates our peak memory on a GPU and that of TRL, by counting the tensors of a step that computes nothing.

    python -m experiments.slow_links.fine_tuning.device_memory

It writes device_memory.md. The models are Llama's shapes with fake tensors, and the step is that of the recipes.
"""

from __future__ import annotations

import weakref
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from peft import LoraConfig, get_peft_model
from torch._subclasses import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from transformers import AutoModelForCausalLM, LlamaConfig
from trl.trainer.utils import add_fused_lm_head

from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, write_table
from pushreduce.workloads.fine_tuning.causal_model import CausalModel
from pushreduce.workloads.fine_tuning.pretrained import checkpoint_activations

HERE = Path(__file__).parent
COPIES_OF_STREAMING, COPIES_IF_OFFLOADED = 2.5, 0.15
"""What `streaming` keeps on a GPU if the hosts are equal, in copies of the trained weights (docs/algorithms.md)."""
_BATCH = 4, 512
_NF4_BYTES = 4.127 / 8
"""With double quantisation (Dettmers et al. 2023, section 3)."""
_NAMES = (
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "tie_word_embeddings",
)
_MODELS = {
    "1 B": (2048, 8192, 16, 32, True),
    "3 B": (3072, 8192, 28, 24, True),
    "8 B": (4096, 14336, 32, 32, False),
}
_CASES = ("fine-tune", False), ("fine-tune", True), ("lora", False), ("lora", True), ("qlora", True)


class Count(NamedTuple):
    step_bytes: float
    trained_bytes: int

    def with_copies(self, num_copies: float) -> float:
        return self.step_bytes + num_copies * self.trained_bytes


class Peak(TorchDispatchMode):
    """Tracks the bytes of all live tensors that have been created inside it or given to `add`."""

    def __init__(self) -> None:
        super().__init__()
        self.num_bytes = self.peak = 0
        self._known: weakref.WeakSet[Any] = weakref.WeakSet()

    def add(self, values: Any) -> None:
        for storage in (each.untyped_storage() for each in tree_leaves(values) if torch.is_tensor(each)):
            if storage not in self._known:
                self._known.add(storage)
                self._change(storage.nbytes())
                weakref.finalize(storage, self._change, -storage.nbytes())

    def _change(self, num_bytes: int) -> None:
        self.num_bytes += num_bytes
        self.peak = max(self.peak, self.num_bytes)

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.add(result := function(*args, **(kwargs or {})))
        return result


def _make_fake(model: torch.nn.Module) -> None:
    """Autocast ignores the meta device, and peft cannot build its layers from fake tensors."""
    fakes: dict[torch.Tensor, torch.Tensor] = {}  # Tied weights stay tied.
    for module in model.modules():
        for table in (module._parameters, module._buffers):
            for name, each in table.items():
                if each is not None:
                    fake = torch.empty(each.shape, dtype=each.dtype, requires_grad=each.requires_grad)
                    table[name] = fakes.setdefault(each, fake)


def use_loss_of_trl(model: CausalModel) -> None:
    """Patches the model as `SFTTrainer` does. Its layers are the same Transformers and peft code as ours."""
    add_fused_lm_head(model.without_wrapper(), outputs=("log_probs", "entropy", "is_top1"))


def _kernels_of_gpu() -> Any:
    """On a GPU, these parts of TRL's loss work in place. Their versions for a CPU need 1.5 GiB more."""
    names = "_forward_tile", "_backward_tile", "_addmm_fp32"
    return patch.multiple("trl.kernels.chunked_logprob", **dict.fromkeys(names, lambda *_, **__: None))


def loss_of(model: CausalModel, tokens: torch.Tensor, *, is_trl: bool) -> Any:
    if not is_trl:
        return model(tokens, tokens)
    mask = torch.ones_like(tokens)
    return model.inner(input_ids=tokens, attention_mask=mask, labels=tokens, fused_lm_head=True).loss


def count(config: LlamaConfig, recipe: str, *, recomputes: bool, is_trl: bool) -> Count:
    """Counts a step on a GPU in bfloat16."""
    dtype = torch.bfloat16
    with torch.device("meta"):
        has_adapters = recipe != "fine-tune"
        inner = AutoModelForCausalLM.from_config(config, dtype=dtype if has_adapters else torch.float32)
        matrices = [each.numel() for each in inner.model.layers.parameters() if each.dim() == 2]
        if recomputes:
            checkpoint_activations(inner)
        if has_adapters:
            in_float32 = not (is_trl and recipe == "qlora")  # TRL gives QLoRA's adapters the model's type.
            adapters = LoraConfig(r=16, target_modules="all-linear")
            inner = get_peft_model(inner, adapters, autocast_adapter_dtype=in_float32)
        model = CausalModel(inner).train()
        model.has_chunked_loss = True
    if is_trl:
        use_loss_of_trl(model)
    with FakeTensorMode(allow_non_fake_inputs=True):
        _make_fake(model)
        trained = [each for each in model.parameters() if each.requires_grad]
        # The fused AdamW needs no memory beyond its two moments.
        moments = [torch.zeros_like(each) for each in trained * 2]
        with Peak() as counter, _kernels_of_gpu():
            counter.add([*model.parameters(), *moments])
            with torch.autocast("cpu", torch.bfloat16):
                loss = loss_of(model, torch.zeros(_BATCH).long(), is_trl=is_trl)
            loss.backward()
    # bitsandbytes needs real values. It unpacks one matrix at a time.
    saved = (dtype.itemsize - _NF4_BYTES) * sum(matrices) - dtype.itemsize * max(matrices)
    return Count(counter.peak - (recipe == "qlora") * saved, 4 * sum(each.numel() for each in trained))


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    lines = []
    for name, shape in _MODELS.items():
        config = LlamaConfig(
            vocab_size=128_256, num_key_value_heads=8, **dict(zip(_NAMES, shape, strict=True))
        )
        for recipe, recomputes in _CASES:
            ours, trl = (count(config, recipe, recomputes=recomputes, is_trl=each) for each in (False, True))
            cells = [
                f"{(peak := ours.with_copies(each)) / 2**30:.1f} ({peak / trl.step_bytes:.2f})"
                for each in (COPIES_IF_OFFLOADED, COPIES_OF_STREAMING)
            ]
            options = f"`{recipe}`" + ", with checkpointing" * (recomputes and recipe != "qlora")
            lines.append([name, options, f"{trl.step_bytes / 2**30:.1f}", *cells])
            print(lines[-1], flush=True)
    headings = ["Model", "Recipe", "TRL", "`streaming` on a full GPU", "`streaming` on a GPU with room"]
    with own_results.beside(HERE, ["device_memory.md"], publish=arguments.publish) as folder:
        write_table(folder / "device_memory.md", markdown_table(headings, lines))


if __name__ == "__main__":
    main()
