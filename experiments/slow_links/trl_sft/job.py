"""The job's texts and commands, and the timing of one run."""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from huggingface_hub import snapshot_download

from experiments.slow_links.task_suite import data
from experiments.slow_links.unchanged_script import under_ddp
from experiments.slow_links.unchanged_script.hosts import (
    adapters_in,
    logged_values,
    on_own_cores,
    printed_speed_up,
    timed_commands,
)

NUM_STEPS = 40
STEPS_PER_LOG = 5
_ROWS = 2
_NUM_MICRO_BATCHES = 8
_MIN_WORDS = 20
_LINK = "--rate 6mbit --delay 30"


class Result(NamedTuple):
    """One host's run. Its times count from the command."""

    seconds: float
    times: list[float]
    """The times at which the losses were logged."""
    adapters: torch.Tensor
    printed_speed_up: float | None


class Commands:
    """Downloads the model, writes the texts into `folder`, and gives each system's commands."""

    def __init__(self, folder: Path) -> None:
        model = snapshot_download(
            "HuggingFaceTB/SmolLM2-135M", allow_patterns=["*.json", "*.txt", "*.safetensors"]
        )
        rows = [json.dumps({"text": each}) for each in _paragraphs(NUM_STEPS * _ROWS * _NUM_MICRO_BATCHES)]
        (folder / "train.jsonl").write_text("\n".join(rows))
        self._options = (
            f"--model_name_or_path {model} --dataset_name {folder} --output_dir out --use_peft "
            "--lora_target_modules all-linear --lora_dropout 0 --learning_rate 1e-4 --warmup_steps 5 "
            f"--num_train_epochs 1 --max_length 128 --per_device_train_batch_size {_ROWS} --use_cpu --bf16 false "
            f"--gradient_checkpointing false --disable_tqdm true --logging_steps {STEPS_PER_LOG}"
        )

    def alone(self) -> str:
        return f"trl sft {self._options} --gradient_accumulation_steps {_NUM_MICRO_BATCHES}"

    def reshuffled(self) -> str:
        return f"{self.alone()} --data_seed 1"

    def under_run(self, options: str = "") -> list[str]:
        return [f"{sys.executable} -m pushreduce run --hosts node0,node1 {options} {self.alone()}"] * 2

    def under_ddp(self) -> list[str]:
        options = f"{self._options} --gradient_accumulation_steps {_NUM_MICRO_BATCHES // 2}"
        return under_ddp.commands("powersgd1", under_ddp.ONE_BUCKET_MB, "trl.scripts.sft", options)


def _paragraphs(count: int) -> list[str]:
    """Returns different paragraphs of scikit-learn's documentation, at their natural lengths."""
    pages = [each.read_text() for each in data.all_manual_pages()]
    paragraphs = {" ".join(each.split()) for page in pages for each in page.split("\n\n")}
    long_enough = sorted(each for each in paragraphs if len(each.split()) >= _MIN_WORDS)
    return random.Random(0).sample(long_enough, count)


def measure(commands: Sequence[str], *, is_one_job: bool) -> list[Result]:
    """Runs one command on each of two hosts with one core each, and returns the result of each job."""

    def result_of(host: int, seconds: float) -> Result:
        lines = hosts.lines_of(host)
        logs = logged_values(lines, "loss", start)
        adapters = adapters_in(hosts.cluster.disk(host))
        printed = printed_speed_up("".join(line for _, line in lines))
        return Result(seconds, list(logs), adapters, printed)

    with timed_commands(on_own_cores(commands), _LINK) as (hosts, seconds_by_host, start):
        if is_one_job:
            return [result_of(0, max(seconds_by_host))]
        return [result_of(host, seconds) for host, seconds in enumerate(seconds_by_host)]
