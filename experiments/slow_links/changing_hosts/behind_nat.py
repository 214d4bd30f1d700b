"""Fine-tunes SmolLM2-135M on one reachable host and two behind NATs, through 20 random events.

    python -m experiments.slow_links.changing_hosts.behind_nat

It needs root, nft and tcpdump, and takes about 30 minutes.
"""

from __future__ import annotations

import mmap
import os
import re
import shutil
import tempfile
import time
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from transformers import AutoTokenizer

from experiments.harness import own_results
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.slow_links.changing_hosts import schedule
from experiments.slow_links.changing_hosts.events import inflict
from experiments.slow_links.changing_hosts.train_hosts import SECRET, TrainHosts, capturing, hide_behind_nat
from experiments.slow_links.fine_tuning import data
from pushreduce.communication.runtime.environment import find_commit
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.reporting.summary import read_summary

HERE = Path(__file__).parent
_STEP_SECONDS, _RATES = (2.0, 1.5, 3.0), ("100mbit", "50mbit", "20mbit")
_TOKENS_PER_STEP, _TIMEOUT_SECONDS = 32, 600


def _write_texts(cluster: Emulated, host: int, num_tokens: int) -> None:
    texts = (" ".join(each["content"] for each in chat["messages"]) + "\n" for chat in data.chats(40))
    (cluster.disk(host) / "validation.txt").write_text(next(texts))
    tokenizer = AutoTokenizer.from_pretrained(data.model_folder())
    tokens = tokenizer("".join(islice(texts, num_tokens // 20)))["input_ids"][:num_tokens]
    (cluster.disk(host) / "train.txt").write_text(tokenizer.decode(tokens))


def measure(seed: int, num_events: int) -> dict[str, Any]:
    cluster, events = Emulated("nat"), schedule.draw(3, seed)[:num_events]
    planned = events[-1].at + schedule.SECONDS_BETWEEN_EVENTS
    num_steps = sum(
        (planned - sum(b - a for a, b in schedule.absences(events, host, planned))) / seconds
        for host, seconds in enumerate(_STEP_SECONDS)
    )
    options = (
        f"--recipe lora --model {data.model_folder()} --data-dir train.txt --validation-data validation.txt --epochs 1 "
        f"--sequence-length {_TOKENS_PER_STEP} --batch-size-per-rank 1 --evaluate-every-epochs 1 --seed {seed} "
        "--algorithm streaming --join node0"
    )
    hosts = TrainHosts(cluster, [f"{options} --emulated-step-seconds {each}" for each in _STEP_SECONDS])
    with tempfile.TemporaryDirectory() as folder:
        try:
            cluster.up(
                "--hosts", "3", "--rate", "100mbit", "--delay", "50", "--private-disks", f"{folder}/disks"
            )
            with capturing(cluster, f"{folder}/capture"):
                for host, rate in enumerate(_RATES):
                    cluster.call("change", "--rate", rate, "--host", str(host)).check_returncode()
                    if host:
                        hide_behind_nat(cluster, host)
                    _write_texts(cluster, host, round(num_steps) * _TOKENS_PER_STEP)
                shutil.copytree(cluster.disk(0), f"{folder}/texts")
                results = _train(hosts, events, Path(folder, "texts"))
                weights = _fetch_after_end(hosts)
        finally:
            cluster.remove()
        secrets = [SECRET.encode(), b"--sequence-length", b"trainable weights", b"node1", *weights]
        with (
            open(f"{folder}/capture", "rb") as file,
            mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as seen,
        ):
            found = {
                "captured_bytes": len(seen),
                "num_readable": sum(seen.find(each) >= 0 for each in secrets),
            }
    return {"seed": seed, "num_events": len(events), **results, **found, "commit": find_commit()}


def _train(hosts: TrainHosts, events: list[schedule.Event], texts: Path) -> dict[str, Any]:
    cluster = hosts.cluster
    for host in range(3):
        hosts.start(host)
    began = hosts.wait_for("membership", _TIMEOUT_SECONDS)
    for event in events:
        hosts.watch(began + event.at)
        if event.kind == "join":
            shutil.copytree(texts, cluster.disk(event.host), dirs_exist_ok=True)
        inflict(event, hosts)
        if event.kind == "join" and event.host:
            hide_behind_nat(cluster, event.host)
    running = hosts.finish(_TIMEOUT_SECONDS)
    runs = [cluster.disk(each) / "run" for each in running]
    last = [each for each in read_records(runs[0] / "metrics.rank0.jsonl") if each["kind"] == "evaluation"][
        -1
    ]
    labels = re.findall(r"node(\d): \w+,.* of the work", (runs[0] / "log.txt").read_text())[
        -len(last["hosts"]) :
    ]
    # The run ends with the last round, and a step includes the optimizer's time.
    seconds = hosts.wait_for("this host is node0", 0.0, index=-1) + last["wall_seconds"] - began
    step_seconds = [read_summary(each)["iteration_ms_median"] / 1000 for each in runs]
    kept_seconds = sum(
        each["share_of_samples"] * last["samples"] * step_seconds[int(label)]
        for label, each in zip(labels, last["hosts"], strict=True)
    )
    live_seconds = schedule.live_seconds(events, 3, seconds)
    return {
        "seconds": seconds,
        "kept_share": kept_seconds / live_seconds,
        "loss_before": read_summary(runs[0])["validation_loss_before"],
        "loss": last["validation_loss"],
        "num_final_models": len(
            {(each / "model" / "adapter_model.safetensors").read_bytes() for each in runs}
        ),
    }


def _fetch_after_end(hosts: TrainHosts) -> list[bytes]:
    """Has the final weights sent as they are, and returns the first bytes of some of them."""
    shutil.rmtree(hosts.cluster.disk(2) / "run")
    began = time.monotonic()
    hosts.start(2)
    hosts.wait_for("this host is", _TIMEOUT_SECONDS, after=began)
    hosts.start(0)
    hosts.finish(_TIMEOUT_SECONDS)
    own, fetched = (
        load_file(hosts.cluster.disk(each) / "run/model/adapter_model.safetensors") for each in (0, 2)
    )
    torch.testing.assert_close(own, fetched, rtol=0, atol=0)
    return [each.float().numpy().tobytes()[:16] for each in islice(own.values(), 16)]


def table_of(rows: list[dict[str, Any]]) -> str:
    headings = ["Seed", "Seconds", "Live time in kept steps, %"]
    headings += ["Validation loss before and after", "Captured, MB", "Readable settings and weights"]
    lines = [
        [
            row["seed"],
            f"{float(row['seconds']):.0f}",
            f"{100 * float(row['kept_share']):.1f}",
            f"{float(row['loss_before']):.2f}, {float(row['loss']):.2f}",
            f"{int(row['captured_bytes']) / 1e6:.0f}",
            row["num_readable"],
        ]
        for row in rows
    ]
    return markdown_table(headings, lines)


def report(folder: Path) -> None:
    write_table(folder / "behind_nat.md", table_of(read_rows(folder / "behind_nat.csv")))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--seed", type=int, default=0, help="It sets the order of the data and the events.")
    parser.add_argument(
        "--events", type=int, default=schedule.NUM_EVENTS, help="Fewer make a trial that is not saved."
    )
    arguments = parser.parse_args()
    if arguments.publish and arguments.events != schedule.NUM_EVENTS:
        parser.error("a trial is not saved: leave out --events or --publish")
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    print(row := measure(arguments.seed, arguments.events))
    if arguments.events == schedule.NUM_EVENTS:
        with own_results.beside(
            HERE, ["behind_nat.csv", "behind_nat.md"], publish=arguments.publish
        ) as folder:
            replace_rows(folder / "behind_nat.csv", [row], ("seed",))
            report(folder)


if __name__ == "__main__":
    main()
