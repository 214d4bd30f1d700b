"""The tasks, the rules and the seeds of the suite."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from pushreduce.algorithms.auto.candidates import CANDIDATES

HERE = Path(__file__).parent
STEP_SECONDS, LATENCY_SECONDS = 0.5, 1e-3
"""Every task is simulated with this step time, at which GPT-2 can send 2.7 bits per parameter over 1 Gbit/s."""


@dataclass(frozen=True)
class Task:
    title: str
    settings: str
    """A file in tasks/."""
    options: str = ""
    num_workers: int = 4
    seeds: tuple[int, ...] = (0, 1, 2)
    only: tuple[str, ...] = ()
    """The rules that it runs, if it does not run all."""


@dataclass(frozen=True)
class Rule:
    title: str
    options: str
    link_bits: float
    """The bits per parameter that the simulated link can average during one step."""

    def has_made(self, options: str, num_workers: int) -> bool:
        """Returns whether a stored run's options are this rule's, or a choice that `auto` can still make."""
        if self.options != "--algorithm auto":
            return options == self.options
        candidates = (each for family in CANDIDATES.values() for each in family)
        return any(options == each.options and each.suits(num_workers) for each in candidates)


_SPARSELOCO = (
    "--algorithm localsgd --local-steps 15 --outer sparseloco --outer-lr 0.6 --outer-momentum 0.95 "
    "--compression topk:0.013"
)
UNTRAINED, BASELINE = "untrained", "allreduce"
RULES = {
    UNTRAINED: Rule(
        "Untrained", "--algorithm allreduce --base-lr 1e-30 --epochs 1e-9 --warmup-epochs 0", 2.5
    ),
    BASELINE: Rule("All-reduce", "--algorithm allreduce", 2.5),
    "auto-2.5": Rule("`auto`, 2.5 bits", "--algorithm auto", 2.5),
    "auto-0.25": Rule("`auto`, 0.25 bits", "--algorithm auto", 0.25),
    "overlapped-sparseloco": Rule(
        "Overlapped SparseLoCo", f"{_SPARSELOCO} --num-fragments 3 --staleness 5", 0.03
    ),
    "sparseloco": Rule("SparseLoCo", _SPARSELOCO, 0.03),
    "powersgd": Rule("PowerSGD", "--algorithm powersgd --residual feedback --compression-rank 4", 2.5),
    "diloco": Rule(
        "DiLoCo",
        "--algorithm localsgd --local-steps 10 --outer nesterov --outer-lr 1.0 --outer-momentum 0.25",
        2.5,
    ),
    "pipesgd": Rule("Pipe-SGD", "--algorithm pipesgd", 2.5),
    "look-ahead": Rule(
        "Pipe-SGD, 2 bits",
        "--algorithm pipesgd --staleness 1 --look-ahead 2.0 --compression 2bit:hadamard",
        2.5,
    ),
    "compressed-lasgd": Rule("LASGD, 2 bits", "--algorithm lasgd --compression 2bit:hadamard", 2.5),
}

_MUON = "--optimizer muon --base-lr 0.02"
_LARGE = "--model gpt-10m --autocast bfloat16 --epochs 0.1085"
TASKS = {
    "adamw": Task("Pre-training, AdamW", "pretraining.yaml"),
    "muon": Task("Pre-training, Muon", "pretraining.yaml", _MUON),
    "muon-16": Task(
        "Pre-training, Muon, 16 workers",
        "pretraining.yaml",
        f"{_MUON} --batch-size-per-rank 1",
        num_workers=16,
        only=(UNTRAINED, BASELINE, "auto-2.5", "compressed-lasgd"),
    ),
    # These two check the result on a larger model. Their tuned rates are divided by the root of the ratio of widths.
    "adamw-10m": Task(
        "Pre-training, AdamW, 11 M",
        "pretraining.yaml",
        f"{_LARGE} --base-lr 0.002",
        seeds=(0,),
        only=(UNTRAINED, BASELINE, "auto-0.25"),
    ),
    "muon-10m": Task(
        "Pre-training, Muon, 11 M",
        "pretraining.yaml",
        f"{_LARGE} --optimizer muon --base-lr 0.008",
        seeds=(0,),
        only=(UNTRAINED, BASELINE, "auto-2.5", "look-ahead"),
    ),
    "fine-tuning": Task("Fine-tuning distilgpt2", "fine_tuning.yaml", num_workers=2, seeds=(0, 1)),
    "lora": Task("LoRA on SmolLM2", "lora.yaml", num_workers=2, seeds=(0, 1)),
    # It checks the settings for Adam at low rates on a second task. `--recipe lora` has this rate on 2 workers.
    "lora-slow": Task(
        "LoRA, half the rate, 4 workers",
        "lora.yaml",
        "--base-lr 2.5e-4 --batch-size-per-rank 1",
        seeds=(0,),
        only=(UNTRAINED, BASELINE, "auto-2.5", "auto-0.25"),
    ),
    "translation": Task("Translation, Adam", "translation.yaml"),
    "convolutional": Task("CNN with BatchNorm, SGD", "convolutional.yaml"),
    "perceptron": Task("Perceptron, SGD", "perceptron.yaml"),
}


def planned_runs() -> list[tuple[str, str, int]]:
    """Returns the task, the rule and the seed of every run. A suite that is stopped early has the first seeds."""
    runs = [
        (name, rule, seed)
        for rule in RULES
        for name, task in TASKS.items()
        if rule in (task.only or RULES)
        for seed in (task.seeds[:1] if rule == UNTRAINED else task.seeds)
    ]
    return sorted(runs, key=lambda run: run[2])
