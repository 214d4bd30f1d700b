"""A pretrained model's forward pass must not read a tensor's value, because on a GPU that is a wait."""

import pytest
import torch
from slow_cases import slow
from tiny_pretrained import save_model
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoModelForCausalLM

from pushreduce.workloads.fine_tuning.pretrained import Pretrained
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings


class Reads(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += function.overloadpacket.__name__ in ("_local_scalar_dense", "nonzero", "equal")
        return function(*args, **(kwargs or {}))


@pytest.mark.parametrize(
    ("kind", "lora_rank"),
    [("llama", None), ("gpt2", None), slow("llama", 2), slow("gpt_neox", None)],
)
def test_the_forward_pass_reads_nothing_and_gives_the_same_logits(tmp_path, kind, lora_rank):
    model = (
        Pretrained(str(save_model(tmp_path, kind)), FineTuningSettings(lora_rank=lora_rank)).build().eval()
    )
    plain = AutoModelForCausalLM.from_pretrained(tmp_path)
    tokens = torch.arange(24).view(2, 12)
    with Reads() as reads:
        logits = model(tokens)
    assert reads.count == 0
    with Reads() as reads:
        expected = plain(tokens, attention_mask=torch.ones_like(tokens), use_cache=False).logits
    assert reads.count > 0, "other models in the process must still look at their masks"
    assert torch.equal(logits, expected)
