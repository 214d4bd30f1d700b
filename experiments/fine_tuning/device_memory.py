"""Calculates the peak memory of a training step on a GPU, by counting the tensors of a step that computes nothing.

    python -m experiments.fine_tuning.device_memory

It writes device_memory.md. The models are Llama's shapes with fake tensors, and the step is that of the recipes.
"""

from __future__ import annotations

import weakref
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch._subclasses import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from transformers import AutoModelForCausalLM, LlamaConfig

from experiments.harness.table_files import markdown_table, write_table
from pushreduce.workloads.fine_tuning.causal_model import CausalModel
from pushreduce.workloads.fine_tuning.pretrained import checkpoint_activations

BATCH = 4, 512
_NF4_BYTES = 4.127 / 8
"""With double quantisation (Dettmers et al. 2023, section 3)."""
_NAMES = (
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "tie_word_embeddings",
)
MODELS = {
    "1 B": (2048, 8192, 16, 32, True),
    "3 B": (3072, 8192, 28, 24, True),
    "8 B": (4096, 14336, 32, 32, False),
}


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


def peak_bytes(config: LlamaConfig, recipe: str, *, recomputes: bool) -> float:
    with torch.device("meta"):
        has_adapters = recipe != "fine-tune"
        inner = AutoModelForCausalLM.from_config(
            config, dtype=torch.bfloat16 if has_adapters else torch.float32
        )
        matrices = [each.numel() for each in inner.model.layers.parameters() if each.dim() == 2]
        if recomputes:
            checkpoint_activations(inner)
        if has_adapters:
            inner = get_peft_model(inner, LoraConfig(r=16, target_modules="all-linear"))
        model = CausalModel(inner).train()
        model.has_chunked_loss = True
    with FakeTensorMode(allow_non_fake_inputs=True):
        _make_fake(model)
        trained, tokens = (
            [each for each in model.parameters() if each.requires_grad],
            torch.zeros(BATCH).long(),
        )
        # The fused AdamW needs no memory beyond its two moments.
        moments = [torch.zeros_like(each, dtype=torch.float32) for each in trained * 2]
        with Peak() as counter:
            counter.add([*model.parameters(), *moments])
            with torch.autocast("cpu", torch.bfloat16):
                loss = model(tokens, tokens)
            loss.backward()
    # bitsandbytes needs real values. It unpacks one matrix at a time.
    return counter.peak + (recipe == "qlora") * (2 * max(matrices) - (2 - _NF4_BYTES) * sum(matrices))


def main() -> None:
    lines = []
    for name, shape in MODELS.items():
        config = LlamaConfig(
            vocab_size=128_256, num_key_value_heads=8, **dict(zip(_NAMES, shape, strict=True))
        )
        cases = ("fine-tune", False), ("fine-tune", True), ("lora", False), ("lora", True), ("qlora", True)
        peaks = (peak_bytes(config, recipe, recomputes=recomputes) for recipe, recomputes in cases)
        lines.append([name, *(f"{each / 2**30:.1f}" for each in peaks)])
    headings = ["Model", "`fine-tune`", "with checkpointing", "`lora`", "with checkpointing", "`qlora`"]
    write_table(Path(__file__).with_suffix(".md"), table := markdown_table(headings, lines))
    print(table)


if __name__ == "__main__":
    main()
