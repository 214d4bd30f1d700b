"""Models that need a mask even without padding must keep their logits when the search for padding is skipped."""

import copy

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from pushreduce.workloads.fine_tuning.pretrained import CausalModel, _skip_search_for_padding

SIZE = {"vocab_size": 32, "hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
WINDOW = {"sliding_window": 4, "intermediate_size": 16, "num_key_value_heads": 1, "head_dim": 8}


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("falcon", {}),
        ("falcon", {"alibi": True}),
        ("bloom", {}),
        ("opt", {"ffn_dim": 16}),
        ("mistral", WINDOW),
        ("gemma2", WINDOW),
        ("gemma3_text", WINDOW),
        ("qwen2", WINDOW | {"use_sliding_window": True, "max_window_layers": 1}),
    ],
)
def test_the_logits_stay_the_same_and_ignore_later_tokens(kind, options):
    plain = AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **SIZE, **options)).eval()
    model = CausalModel(copy.deepcopy(plain))
    _skip_search_for_padding(model.inner)
    tokens = torch.arange(24).view(2, 12)
    expected = plain(tokens, attention_mask=torch.ones_like(tokens), use_cache=False).logits
    assert torch.equal(model(tokens), expected)
    for length in (1, 3, 7):
        torch.testing.assert_close(model(tokens[:, :length]), expected[:, :length])
