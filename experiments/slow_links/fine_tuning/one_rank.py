"""Compares one rank with TRL on SmolLM2-135M: the time of a step, the peak memory and the time to tokenise.

    python -m experiments.slow_links.fine_tuning.one_rank steps
    python -m experiments.slow_links.fine_tuning.one_rank tokenising

Both programs run at the same time, with one thread each. They write steps.csv and tokenising.csv.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from experiments.harness import own_results, timing
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.slow_links.fine_tuning import data
from pushreduce.research.training.reporting.metrics import read_records

HERE = Path(__file__).parent
_LENGTH, _NUM_STEPS, _TIMEOUT_SECONDS = 128, 6, 3600
_OURS, _TRL = (
    ["-m", "pushreduce", "train", "--backend", "torch"],
    ["-m", "experiments.slow_links.fine_tuning.with_trl"],
)
_RECIPES = ["fine-tune", "lora", "qlora"]
_READ = """
import json, sys, time
from pathlib import Path
from transformers import AutoTokenizer
from pushreduce.workloads.fine_tuning.examples import FineTuningSettings, read_examples
tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
tokenizer.chat_template = Path(sys.argv[3]).read_text()
start = time.process_time()
read_examples(Path(sys.argv[2]), FineTuningSettings(), tokenizer)
print(json.dumps({"data_seconds": time.process_time() - start}))
"""


class Finished(NamedTuple):
    output: str
    peak_bytes: int

    @property
    def results(self) -> Any:
        return json.loads(self.output.splitlines()[-1])


def _run(words: list[object], cache: Path) -> Finished:
    command = ["timeout", str(_TIMEOUT_SECONDS), sys.executable, *map(str, words)]
    variables = {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false", "HF_DATASETS_CACHE": str(cache)}
    with subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command, output)
    return Finished(output, 1024 * usage.ru_maxrss)


def _side_by_side(ours: list[object], theirs: list[object], cache: Path) -> list[Finished]:
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(_run, (ours, theirs), [cache] * 2))


def _options(folder: Path, num_chats: int, words_per_message: int) -> list[object]:
    rows = data.chats(words_per_message)
    return [
        *("--model", data.model_folder(), "--chat-template", data.TEMPLATE),
        *("--validation-data", data.save(folder / "validation.jsonl", islice(rows, 4))),
        *("--data-dir", data.save(folder / "train.jsonl", islice(rows, num_chats))),
    ]


def measure_steps(recipe: str, seed: int, folder: Path) -> dict[str, Any]:
    """Every chat is longer than a sequence, so all steps of both programs have the same number of tokens."""
    options = [*_options(folder, 200, 24), "--recipe", recipe, "--seed", seed]
    options += ["--sequence-length", _LENGTH, "--max-steps", _NUM_STEPS, "--learning-rate", 1e-4]
    ours, theirs = _side_by_side([*_OURS, *options, "--run-dir", folder / "run"], [*_TRL, *options], folder)
    steps = [each for each in read_records(folder / "run" / "metrics.rank0.jsonl") if each["kind"] == "step"]
    return {
        "recipe": recipe,
        "seed": seed,
        "step_seconds": (steps[-1]["wall_seconds"] - steps[0]["wall_seconds"]) / (len(steps) - 1),
        "trl_step_seconds": statistics.fmean(theirs.results["step_seconds"]),
        "peak_bytes": ours.peak_bytes,
        "trl_peak_bytes": theirs.peak_bytes,
    }


def measure_tokenising(num_chats: int, folder: Path) -> dict[str, Any]:
    options = _options(folder, num_chats, 40)
    read: list[object] = ["-c", _READ, data.model_folder(), folder / "train.jsonl", data.TEMPLATE]
    options += ["--recipe", "lora", "--sequence-length", 512, "--max-steps", 0]
    ours, theirs = _side_by_side(read, [*_TRL, *options], folder)
    return {
        "file_bytes": (folder / "train.jsonl").stat().st_size,
        "seconds": ours.results["data_seconds"],
        "trl_seconds": theirs.results["data_seconds"],
        "cached_seconds": _run(read, folder).results["data_seconds"],
        "peak_bytes": ours.peak_bytes,
    }


def steps_table(rows: list[dict[str, Any]]) -> str:
    lines = []
    for recipe in dict.fromkeys(row["recipe"] for row in rows):
        own = [row for row in rows if row["recipe"] == recipe]
        columns = (
            [row["trl_step_seconds"] / row["step_seconds"] for row in own],
            [row["peak_bytes"] / 1e9 for row in own],
            [row["trl_peak_bytes"] / 1e9 for row in own],
        )
        lines.append([f"`{recipe}`", len(own), *(timing.median_and_range(each, 2) for each in columns)])
    return markdown_table(
        ["Recipe", "n", "Tokens per second, over TRL's", "Peak memory, GB", "TRL's, GB"], lines
    )


def tokenising_table(rows: list[dict[str, Any]]) -> str:
    headings = ["File, MB", "First start, s", "TRL's, s", "Later starts, s", "Peak memory, MB"]
    units = (1e6, 1, 1, 1, 1e6)
    lines = [[f"{value / unit:.1f}" for value, unit in zip(row.values(), units, strict=True)] for row in rows]
    return markdown_table(headings, lines)


def report(folder: Path) -> None:
    """Writes the table of each part that has been measured."""
    for part, table_of in (("steps", steps_table), ("tokenising", tokenising_table)):
        if (path := folder / f"{part}.csv").exists():
            rows = [
                {name: each if name == "recipe" else float(each) for name, each in row.items()}
                for row in read_rows(path)
            ]
            write_table(path.with_suffix(".md"), table_of(rows))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("part", choices=["steps", "tokenising"])
    parser.add_argument("--num-seeds", type=int, default=3)
    parser.add_argument("--recipes", nargs="+", default=_RECIPES, help="the others keep their rows")
    given = parser.parse_args()
    steps = [(recipe, seed) for seed in range(given.num_seeds) for recipe in given.recipes]
    measure, cases, key = {
        "steps": (measure_steps, steps, ["recipe", "seed"]),
        "tokenising": (measure_tokenising, [(3_500,), (35_000,)], ["file_bytes"]),
    }[given.part]
    with own_results.beside(HERE, [f"{given.part}.csv", f"{given.part}.md"], publish=given.publish) as folder:
        path = folder / f"{given.part}.csv"
        if given.part == "tokenising":  # Other libraries' documentation gives files of other sizes.
            path.unlink(missing_ok=True)
        for case in cases:
            with tempfile.TemporaryDirectory() as work:
                replace_rows(path, [row := measure(*case, Path(work))], key)
            print(row, flush=True)
        report(folder)


if __name__ == "__main__":
    main()
