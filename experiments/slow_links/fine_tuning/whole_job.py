"""Times QLoRA from its command to its exit on two unequal emulated hosts, beside one host alone. It needs root.

    python -m experiments.slow_links.fine_tuning.whole_job

First, TRL and pushreduce each train on one host, at the same time and without padding.
Each seed adds its rows to whole_job.csv.
"""

from __future__ import annotations

import json
import shutil
import statistics
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Any

from transformers import AutoModelForCausalLM, AutoTokenizer

from experiments.harness import own_results, timing
from experiments.harness.emulated_cluster import Emulated, sent_by
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.slow_links.fine_tuning import data
from pushreduce.training.reporting.summary import read_summary

HERE = Path(__file__).parent
_NUM_CHATS, _NUM_VALIDATION_CHATS, _WORDS_PER_MESSAGE, _SLOWNESS, _TIMEOUT_SECONDS = 160, 32, 6, 2, 3600
_OPTIONS = (
    "--recipe qlora --data-dir train.jsonl --validation-data validation.jsonl --sequence-length 128 "
    "--learning-rate 5e-4"
)
_TRL, _ALONE = "TRL on the faster host", "pushreduce on one fast host"
_ON_BOTH = "pushreduce on both hosts"


def measure(seed: int) -> list[dict[str, Any]]:
    cluster = Emulated("tuning")
    options = [*_OPTIONS.split(), "--seed", str(seed), "--model", data.model_folder()]
    options += ["--chat-template", str(data.TEMPLATE)]

    def run(host: int, command: list[str]) -> tuple[float, str]:
        start, variables = timing.now(), ["env", "HF_DATASETS_CACHE=cache", "HF_HUB_OFFLINE=1"]
        process = cluster.start("run", "--host", str(host), "--", *variables, *command, cwd=cluster.disks)
        done = cluster.finish(process, _TIMEOUT_SECONDS)
        print(done.stdout, done.stderr, flush=True)
        done.check_returncode()
        return timing.now() - start, done.stdout

    def on_each_host(*commands: list[str]) -> list[tuple[float, str]]:
        with ThreadPoolExecutor(len(commands)) as pool:
            try:
                return list(pool.map(run, range(len(commands)), commands))
            except BaseException:
                cluster.remove()  # The pool would wait for the jobs to end.
                raise

    def row(system: str, seconds: float, results: dict[str, Any], link_bytes: int = 0) -> dict[str, Any]:
        loss = results["validation_loss"]
        return {
            "system": system,
            "seed": seed,
            "seconds": seconds,
            "validation_loss": loss,
            "link_bytes": link_bytes,
        }

    with tempfile.TemporaryDirectory() as disks:
        try:
            cluster.up("--hosts", "2", "--rate", "100mbit", "--private-disks", f"{disks}/disks")
            for host in (0, 1):
                rows = data.chats(_WORDS_PER_MESSAGE)
                data.save(
                    cluster.disk(host) / "validation.jsonl", islice(rows, 0, 50 * _NUM_VALIDATION_CHATS, 50)
                )
                data.save(cluster.disk(host) / "train.jsonl", islice(rows, 0, 5 * _NUM_CHATS, 5))
            train = ["-m", "pushreduce", "train", "--algorithm", "auto", *options]
            (trl_seconds, output), (own_seconds, _) = on_each_host(
                [sys.executable, str(HERE / "with_trl.py"), *options],
                [sys.executable, *train, "--run-dir", "alone"],
            )
            of_trl = json.loads(output.splitlines()[-1])
            # Only the second host's steps are padded, to a multiple of TRL's on the first.
            padded = _SLOWNESS * statistics.fmean(of_trl["step_seconds"])
            train += f"--emulated-step-seconds {padded} --emulated-rank-slowness 1e-6 1".split()
            launch = "torchrun --nnodes 2 --master-addr node0 --node-rank".split()
            results = [
                row(_TRL, trl_seconds, of_trl),
                row(_ALONE, own_seconds, read_summary(cluster.disk(1) / "alone")),
            ]
            for host in (0, 1):
                shutil.rmtree(cluster.disk(host) / "cache", ignore_errors=True)
            words, before = [*train, "--run-dir", "both"], sent_by(cluster.name, 0).num_bytes
            seconds, _ = max(on_each_host(*([*launch, str(host), *words] for host in (0, 1))))
            folder, num_bytes = cluster.disk(0) / "both", sent_by(cluster.name, 0).num_bytes - before
            print("The result generates:", repr(_generated(folder / "model")))
            return [*results, row(_ON_BOTH, seconds, read_summary(folder), num_bytes)]
        finally:
            cluster.remove()


def _generated(folder: Path) -> str:
    tokenizer, model = AutoTokenizer.from_pretrained(folder), AutoModelForCausalLM.from_pretrained(folder)
    prompt = next(data.chats(_WORDS_PER_MESSAGE))["messages"][:1]
    inputs = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, return_tensors="pt")
    return tokenizer.decode(model.generate(**inputs, max_new_tokens=24)[0, inputs["input_ids"].shape[1] :])


def table_of(rows: list[dict[str, Any]]) -> str:
    columns = ("seconds", 1, 0), ("validation_loss", 1, 3), ("link_bytes", 1e6, 0)
    lines = []
    for system in (_TRL, _ALONE, _ON_BOTH):
        own = [row for row in rows if row["system"] == system]
        cells = (
            timing.median_and_range([float(row[name]) / unit for row in own], num_decimals)
            for name, unit, num_decimals in columns
        )
        lines.append([system, len(own), *cells])
    return markdown_table(
        ["", "n", "From start to exit, s", "Validation loss", "Sent by the first host, MB"], lines
    )


def report(folder: Path) -> None:
    write_table(folder / "whole_job.md", table_of(read_rows(folder / "whole_job.csv")))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    arguments = parser.parse_args()
    with own_results.beside(HERE, ["whole_job.csv", "whole_job.md"], publish=arguments.publish) as folder:
        for seed in arguments.seeds:
            replace_rows(folder / "whole_job.csv", measure(seed), ["seed"])
        report(folder)


if __name__ == "__main__":
    main()
