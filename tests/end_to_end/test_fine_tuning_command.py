"""`train` fine-tunes a tiny model as a user would start it: a dry run, a run, and the command that it prints."""

import json
import re
import shlex

import pytest
from launch import ROOT, TRAIN, launched, python, run_command
from tiny_pretrained import save_chats, save_model
from transformers import AutoModelForCausalLM, AutoTokenizer

from pushreduce.research.training.reporting.metrics import read_records

TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}"
    "{{ '<assistant>' if add_generation_prompt }}"
)


@pytest.mark.slow
def test_qlora_on_two_ranks(tmp_path):
    def succeed(command):
        done = run_command(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")}, timeout_seconds=200)
        assert done.exit_code == 0, done.output
        assert "Warning" not in done.output
        return done.output

    save_model(tmp_path / "base"), save_chats(tmp_path / "a.jsonl", 200)
    (tmp_path / "tags.jinja").write_text(TEMPLATE)
    options = (
        "--recipe qlora --model base --data-dir a.jsonl --chat-template tags.jinja --packing --sequence-length 100 "
        "--algorithm auto --learning-rate 0.01 --warmup-steps 2 --max-steps 6 --merge-adapters --run-dir run"
    )
    command = launched(2, python(str(TRAIN), *options.split()), "torchrun")
    output = succeed([*command, "--dry-run"])
    assert not (tmp_path / "run").exists()
    assert re.search(
        r"context: '<user>Count from (\d+)\.<assistant>'\n.*learnt:  '\1[\d ]*<\|end\|>'", output
    )
    assert "the learning rate peaks at 0.01\n" in output
    assert re.search(r"memory: .*GB.*\n.*traffic: [1-9].*B .*\n.*time: +\d\d:\d\d", output)
    (before,) = re.findall(r"before training: .*validation loss ([\d.]+)", output)

    output = succeed(command)
    assert f"validation loss {before}" in output
    (longer,) = re.findall(r"  (env -C .* torchrun .* --max-steps) N", output)
    assert "before training:" not in succeed([*shlex.split(longer), "9"])
    steps = [
        each for each in read_records(tmp_path / "run" / "metrics.rank0.jsonl") if each["kind"] == "step"
    ]
    assert (len(steps), max(each["learning_rate"] for each in steps)) == (9, pytest.approx(0.01))
    assert (
        json.loads((tmp_path / "run" / "summary.json").read_text())["validation_loss"] < float(before) - 0.1
    )
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "run" / "model")
    assert tokenizer.chat_template == TEMPLATE
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "run" / "model")
    assert model.generate(
        **tokenizer("a", return_tensors="pt"), min_new_tokens=2, max_new_tokens=2
    ).shape == (1, 3)
