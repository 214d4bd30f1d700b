"""Times a full fine-tuning job from its start to its exit, on one emulated host and on two. It needs root.

    python -m experiments.slow_links.time_to_loss.whole_job

The hosts have private disks and a link of 100 Mbit/s. For the row of one host, both hosts run that job separately and
at the same time, so that the neighbouring core is as busy as in the job on two hosts. Each round adds its rows to
whole_job.csv.
"""

from __future__ import annotations

import statistics
import tempfile
from pathlib import Path
from typing import Any

from experiments.harness import own_results, timing
from experiments.harness.emulated_cluster import Emulated, sent_by
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.real_size.steps import KEEP_FREED_MEMORY
from experiments.slow_links.task_suite import data
from experiments.slow_links.time_to_loss.plan import HERE
from pushreduce.training.reporting.metrics import read_records
from pushreduce.training.reporting.summary import read_summary

MODEL, _TEXT_BYTES = "distilbert/distilgpt2", 76_000
_OPTIONS = (
    "--recipe fine-tune --data-dir my_text.txt --algorithm auto --sequence-length 64 --run-dir run".split()
)
_PHASES = ("start_up", "measurement", "training", "drains", "evaluation", "checkpoints", "exit")
_TIMEOUT_SECONDS = 3600


def measure(num_hosts: int, seed: int, model: str) -> dict[str, Any]:
    """Runs the job, and returns the results of the first host."""
    cluster = Emulated("whole")
    with tempfile.TemporaryDirectory() as disks:
        try:
            cluster.up("--hosts", "2", "--rate", "100mbit", "--private-disks", f"{disks}/disks")
            text = "".join(page.read_text() for page in data.manual_pages(_TEXT_BYTES))
            for host in (0, 1):
                (cluster.disk(host) / "my_text.txt").write_text(text)
            start, processes = timing.now(), []
            for host in (0, 1):
                place = (
                    f"--node-rank {host} --master-addr node0" if num_hosts > 1 else "--master-addr localhost"
                )
                variables = (f"{name}={value}" for name, value in KEEP_FREED_MEMORY.items())
                command = ["env", *variables, "torchrun", "--nnodes", str(num_hosts), *place.split()]
                command += ["-m", "pushreduce", "train", *_OPTIONS, "--model", model, "--seed", str(seed)]
                processes.append(cluster.start("run", "--host", str(host), "--", *command, cwd=cluster.disks))
            seconds = []
            for process in processes:
                done = cluster.finish(process, _TIMEOUT_SECONDS)
                if done.returncode:
                    raise RuntimeError(f"the job failed:\n{done.stdout}{done.stderr}")
                seconds.append(timing.now() - start)
                print(done.stdout, done.stderr, flush=True)
            own = {"hosts": num_hosts, "seed": seed, "seconds": seconds[num_hosts - 1]}
            return (
                own
                | {"link_bytes": sent_by(cluster.name, 0).num_bytes}
                | _results_in(cluster.disk(0) / "run")
            )
        finally:
            cluster.remove()


def _results_in(run: Path) -> dict[str, Any]:
    summary = read_summary(run)
    steps = [each for each in read_records(run / "metrics.rank0.jsonl") if each["kind"] == "step"]
    phases = summary["whole_job"]
    return {
        "step_bytes": sum(each["bytes_sent"] for each in steps),
        "counted_bytes": sum(each["bytes_sent"] for each in phases.values()),
        "disk_bytes": sum(each.stat().st_size for each in run.rglob("*") if each.is_file()),
        **{f"{name}_seconds": phases.get(name, {}).get("seconds", 0.0) for name in _PHASES},
        "estimated_speed_up": summary.get("speed_up_after_start_up", 1.0),
        **{name: summary[name] for name in ("samples", "validation_loss", "commit")},
    }


def table_of(rows: list[dict[str, Any]]) -> str:
    """Returns the medians, and the ranges if there are several rounds."""
    by_hosts = [[row for row in rows if int(row["hosts"]) == count] for count in (1, 2)]

    def line(title: str, columns: str, unit: float = 1.0, num_decimals: int = 0) -> list[str]:
        cells = [title]
        for own in by_hosts:
            values = [sum(float(row[name]) for name in columns.split()) / unit for row in own]
            cells.append(timing.median_and_range(values, num_decimals))
        return cells

    lines = [
        line("From start to exit, s", "seconds"),
        line("Start-up and `auto`'s measurements, s", "start_up_seconds measurement_seconds"),
        line("Training steps, s", "training_seconds"),
        line("Drains and evaluations, s", "drains_seconds evaluation_seconds"),
        line("Checkpoint and final model, s", "checkpoints_seconds exit_seconds"),
        line("Sent by the first host, with headers, MB", "link_bytes", 1e6),
        line("Of these, the steps' messages, MB", "step_bytes", 1e6),
        line("On the first host's disk, MB", "disk_bytes", 1e6),
        line("Validation loss", "validation_loss", num_decimals=3),
    ]
    one, two = (statistics.median(float(row["seconds"]) for row in own) for own in by_hosts)
    return (
        f"Two hosts take {two / one:.2f} times as long as one (n = {len(by_hosts[0])}).\n\n"
        + markdown_table(["", "One host", "Two hosts"], lines)
    )


def report(folder: Path) -> None:
    write_table(folder / "whole_job.md", table_of(read_rows(folder / "whole_job.csv")))


def main() -> None:
    from huggingface_hub import snapshot_download

    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2], help="one round for each seed")
    arguments = parser.parse_args()
    # The emulated hosts cannot reach the Hub.
    model = snapshot_download(MODEL, allow_patterns=["*.safetensors", "*.json", "merges.txt"])
    with own_results.beside(HERE, ["whole_job.csv", "whole_job.md"], publish=arguments.publish) as folder:
        for seed in arguments.seeds:
            new = [measure(num_hosts, seed, model) for num_hosts in timing.in_turn((2, 1), seed)]
            replace_rows(folder / "whole_job.csv", new, ["seed"])
        report(folder)


if __name__ == "__main__":
    main()
