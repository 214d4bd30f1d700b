"""Compares language models that `train` shards with FSDP2 against those that it does not."""

from __future__ import annotations

import numpy as np
import pytest
import run_files
from sharded_jobs import (
    compare_runs,
    distance,
)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_a_language_model_with_tied_weights_generates_samples(optimizer, tmp_path):
    (tmp_path / "text").mkdir()
    for name, length in (("train", 1500), ("validation", 16 * 13 + 1)):
        tokens = np.random.default_rng(0).integers(31, size=length).astype(np.uint16)
        np.save(tmp_path / "text" / f"{name}-00000.npy", tokens)
    options = (
        "--dataset text --data-dir text --vocabulary-size 31 --context-length 16 --model gpt-nano --epochs 1 "
        f"--dtype float64 --batch-size-per-rank 4 --optimizer {optimizer} --base-lr 0.01 --warmup-epochs 0"
    )
    # Muon computes in bfloat16, where the order of a sum matters.
    compare_runs("2,1", options, tmp_path, tolerance=1e-9 if optimizer == "adamw" else 1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options", "tolerance"),
    [
        ("gpt2", "--recipe fine-tune --dtype float64", 1e-6),
        ("llama", "--recipe lora --dtype float64", 1e-6),
        ("llama", "--recipe lora --dtype bfloat16", 1e-3),
    ],
)
def test_the_exported_model_is_that_of_an_unsharded_run(kind, options, tolerance, tmp_path):
    from safetensors.torch import load_file
    from tiny_pretrained import save_chats, save_model

    save_model(tmp_path / "base", kind)
    save_chats(tmp_path / "chats.jsonl", 60)
    # Sharded ranks cannot divide a recipe's batch, so the unsharded ones must not either.
    options += " --model base --data-dir chats.jsonl --warmup-steps 0 --global-batch-size None"
    compare_runs("2,1", options, tmp_path, tolerance)
    plain, sharded = (tmp_path / name / "model" for name in ("plain", "sharded"))
    assert run_files.all_files(plain).keys() == run_files.all_files(sharded).keys()
    (weights,) = (each.name for each in plain.glob("*.safetensors"))
    assert distance(load_file(plain / weights), load_file(sharded / weights)) < tolerance
    for config in plain.glob("config.json"):
        assert config.read_text() == (sharded / config.name).read_text()
