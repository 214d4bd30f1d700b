"""Tests that the language model matches GPT-2 and that it generates text from its own predictions."""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor, nn

from pushreduce.workloads.language.model import GPT, SIZES, Size

SMALL = Size(num_layers=2, num_heads=2, width=16)
VOCABULARY_SIZE, CONTEXT_LENGTH = 50, 12


def small_model() -> GPT:
    torch.manual_seed(0)
    return GPT(SMALL, VOCABULARY_SIZE, CONTEXT_LENGTH).double()


def from_gpt2(weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Converts a state_dict of Transformers' GPT2LMHeadModel to our names and shapes."""

    def transposed(name: str) -> Tensor:
        return weights[name].T if weights[name].dim() == 2 else weights[name]

    ours = {
        "token_embedding.weight": weights["transformer.wte.weight"],
        "position_embedding.weight": weights["transformer.wpe.weight"],
    }
    names = {
        "ln_1": "attention_norm",
        "attn.c_proj": "attention.to_output",
        "ln_2": "feed_forward_norm",
        "mlp.c_fc": "feed_forward.0",
        "mlp.c_proj": "feed_forward.3",
    }
    for kind in ("weight", "bias"):
        ours[f"norm.{kind}"] = weights[f"transformer.ln_f.{kind}"]
        for layer in range(SMALL.num_layers):
            theirs, block = f"transformer.h.{layer}", f"blocks.{layer}"
            for name, own in names.items():
                ours[f"{block}.{own}.{kind}"] = transposed(f"{theirs}.{name}.{kind}")
            queries, others = transposed(f"{theirs}.attn.c_attn.{kind}").split([SMALL.width, 2 * SMALL.width])
            ours[f"{block}.attention.to_queries.{kind}"] = queries
            ours[f"{block}.attention.to_keys_and_values.{kind}"] = others
    return ours


@pytest.mark.slow
def test_logits_match_the_gpt2_of_transformers() -> None:
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    config = GPT2Config(
        vocab_size=VOCABULARY_SIZE,
        n_positions=CONTEXT_LENGTH,
        n_embd=SMALL.width,
        n_layer=SMALL.num_layers,
        n_head=SMALL.num_heads,
    )
    theirs = GPT2LMHeadModel(config).double().eval()
    for parameter in theirs.parameters():  # This includes biases and norms, which start at 0 and 1.
        nn.init.normal_(parameter, std=0.5)
    ours = small_model()
    ours.load_state_dict(from_gpt2(theirs.state_dict()))
    tokens = torch.randint(VOCABULARY_SIZE, (3, CONTEXT_LENGTH))
    torch.testing.assert_close(ours(tokens), theirs(tokens).logits, rtol=1e-9, atol=1e-9)


@pytest.mark.parametrize(
    ("name", "vocabulary_size", "context_length", "num_parameters"),
    [("gpt2", 50257, 1024, 124_439_808), ("gpt-tiny", 8192, 256, 1_874_688)],
)
def test_sizes(name: str, vocabulary_size: int, context_length: int, num_parameters: int) -> None:
    """The size of gpt2 is the published one."""
    with torch.device("meta"):
        model = GPT(SIZES[name], vocabulary_size, context_length)
    assert sum(parameter.numel() for parameter in model.parameters()) == num_parameters


def test_initialisation_matches_gpt2() -> None:
    torch.manual_seed(0)
    size = Size(num_layers=8, num_heads=2, width=64)
    for name, parameter in GPT(size, 1000, 64).named_parameters():
        if parameter.dim() == 1:
            assert torch.equal(parameter, torch.full_like(parameter, "norm.weight" in name)), name
        else:
            is_added = name.endswith(("to_output.weight", "feed_forward.3.weight"))
            expected = 0.02 / math.sqrt(2 * size.num_layers) if is_added else 0.02
            assert parameter.std().item() == pytest.approx(expected, rel=0.05), name


def test_no_position_sees_a_later_one() -> None:
    model, tokens = small_model(), torch.arange(CONTEXT_LENGTH)[None]
    changed = tokens.clone()
    changed[:, 7:] += 1
    same = (model(tokens) == model(changed)).all(dim=-1)[0]
    assert same.tolist() == [position < 7 for position in range(CONTEXT_LENGTH)]


def test_cached_generation_equals_uncached_generation() -> None:
    model, prompts = small_model(), torch.randint(VOCABULARY_SIZE, (3, 4))
    for parameter in model.parameters():  # Large weights make each token depend on all earlier ones.
        nn.init.normal_(parameter, std=0.5)
    written, generator = prompts, torch.Generator().manual_seed(5)
    for _ in range(8):
        probabilities = model(written)[:, -1].softmax(dim=-1)
        written = torch.cat([written, torch.multinomial(probabilities, 1, generator=generator)], dim=1)
    assert torch.equal(model.generate(prompts, 8, seed=5), written[:, 4:])
