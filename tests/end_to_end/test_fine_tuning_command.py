"""Fine-tunes a tiny model from the command line on two ranks."""

from __future__ import annotations

import json

import pytest
from launch import run
from tiny_pretrained import save_chats, save_model


@pytest.mark.slow
def test_lora_with_muon_and_sparseloco_learns_and_saves_its_adapters(tmp_path):
    save_model(tmp_path / "base")
    save_chats(tmp_path / "chats.jsonl", 80)
    options = (
        "--recipe lora --model base --data-dir chats.jsonl --run-dir run --epochs 3 --evaluate-every-epochs 3 "
        "--checkpoint-every-epochs 3 --optimizer muon --base-lr 0.04 --algorithm localsgd --local-steps 2 "
        "--outer sparseloco --compression topk:0.1"
    )
    done = run(2, options.split(), cwd=tmp_path)
    assert done.exit_code == 0, done.output
    assert "Warning" not in done.output
    assert f"final model: {tmp_path / 'run' / 'model'}" in done.output
    # A model with random weights has a perplexity of 257, the size of the vocabulary.
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["perplexity"] < 200
    adapter = json.loads((tmp_path / "run" / "model" / "adapter_config.json").read_text())
    assert adapter["base_model_name_or_path"] == str(tmp_path / "base")
