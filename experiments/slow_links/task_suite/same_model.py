"""Measures how close hosts that divide their batches with a forecast or local steps come to one machine's weights.

    python -m experiments.slow_links.task_suite.same_model
    python -m experiments.slow_links.task_suite.same_model --tasks recurrent --rules same-1+1-4

Runs that are in runs/slow_links-task_suite/same_model.csv are not repeated. The command takes one core.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
from torch import nn

from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, read_rows, replace_rows
from experiments.slow_links.task_suite import data
from experiments.slow_links.task_suite.plan import ALL_TASKS, ALONE, HERE, SAME_MODEL_RULES, Run
from experiments.slow_links.task_suite.results import Row
from experiments.slow_links.task_suite.training import new_model, train_model

_JOBS = {
    "adapters": (60, 1e-4),
    "classifier": (100, 5e-5),
    "adamw": (100, 2e-4),
    "recurrent": (150, 2e-4),
    "preferences": (60, 5e-6),
    "little-data": (300, 2e-4),
    "denoising": (150, 1e-6),
    "perceptron": (150, 0.03),
}
"""The steps and the learning rate of each task."""
_RESHUFFLED = "reshuffled"
_TITLES = {ALONE: "One machine", _RESHUFFLED: "One machine, reshuffled"}
_TITLES |= {name: rule.title for name, rule in SAME_MODEL_RULES.items()}


def _weights_of(model: nn.Module) -> torch.Tensor:
    return torch.cat([each.detach().flatten() for each in model.parameters() if each.requires_grad])


def _train(task: str, rule: str) -> tuple[Row, torch.Tensor]:
    """Returns the validation loss with the chosen settings, and the change of the weights."""
    run = Run(task, rule, *_JOBS[task], 0)
    model = new_model(run)
    for each in model.modules():
        if isinstance(each, nn.Dropout):  # Other masks alone would lead to other weights.
            each.p = 0.0
    first = _weights_of(model)
    result = train_model(run._replace(rule=ALONE, seed=1) if rule == _RESHUFFLED else run, model)
    return {"loss": result["loss"], "options": result.get("options", "")}, _weights_of(model) - first


def _measure(path: Path, task: str, rules: Sequence[str]) -> None:
    done = {each["rule"] for each in read_rows(path) if each["task"] == task} if path.exists() else set()
    if not (missing := [each for each in (ALONE, _RESHUFFLED, *rules) if each not in done]):
        return
    its_result, alone = _train(task, ALONE)
    for rule in missing:
        result, change = (its_result, alone) if rule == ALONE else _train(task, rule)
        moved, apart = (float(each.norm() / alone.norm()) for each in (change, change - alone))
        row = {"task": task, "rule": rule, "moved": moved, "apart": apart, **result}
        print(f"{task}, {rule}: {_cell(row)}", flush=True)
        replace_rows(path, [row], ["task", "rule"])


def _cell(row: Row) -> str:
    return f"{float(row['loss']):.3f} ({float(row['apart']):.2f}, {float(row['moved']):.2f})"


def _table(rows: Sequence[Row]) -> str:
    cells = {(each["task"], each["rule"]): _cell(each) for each in rows}
    lines = [
        [f"{ALL_TASKS[task].title} at {rate:g}", *(cells.get((task, rule), "") for rule in _TITLES)]
        for task, (_, rate) in _JOBS.items()
    ]
    return markdown_table(["Task", *_TITLES.values()], [each for each in lines if any(each[1:])])


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--tasks", nargs="+", choices=list(_JOBS), default=list(_JOBS))
    parser.add_argument("--rules", nargs="*", choices=list(SAME_MODEL_RULES), default=list(SAME_MODEL_RULES))
    arguments = parser.parse_args()
    data.prepare_fashion_mnist()
    data.prepare_language_model()
    with own_results.beside(HERE, ["same_model.csv", "same_model.md"], publish=arguments.publish) as folder:
        for task in arguments.tasks:
            _measure(folder / "same_model.csv", task, arguments.rules)
        (folder / "same_model.md").write_text(_table(read_rows(folder / "same_model.csv")))


if __name__ == "__main__":
    main()
