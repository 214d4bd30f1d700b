"""Checks the count of device_memory.py against the memory that the same steps take on a CPU, with SmolLM2-135M.

    python -m experiments.slow_links.fine_tuning.real_memory

It writes real_memory.md. Ours are two ranks with the settings of `streaming`, and TRL's is one.
"""

from __future__ import annotations

import ctypes
import gc
import os
import re
import subprocess
import sys
from pathlib import Path

import torch
from transformers import AutoConfig

import pushreduce
from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.fine_tuning import data
from experiments.slow_links.fine_tuning.device_memory import (
    COPIES_OF_STREAMING,
    count,
    loss_of,
    use_loss_of_trl,
)
from pushreduce.algorithms.auto.candidates import streaming
from pushreduce.workloads.fine_tuning.pretrained import Pretrained
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings

HERE = Path(__file__).parent
_BATCH, _NUM_STEPS, _TIMEOUT_SECONDS = (2, 128), 7, 1800
_STREAMING = streaming(6, 2, 4, False)
"""Of the settings that `streaming` can choose for equal hosts, these need the most memory."""


def _bytes_of(field: str) -> int:
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def _release_free_memory() -> None:
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)


def _train(recipe: str, *, is_trl: bool) -> None:
    """Prints the peak memory of the steps, without that of the libraries, the tokenizer and mapped files."""
    pushreduce.init()
    rank, is_qlora = None if recipe == "fine-tune" else 16, recipe == "qlora"
    settings = FineTuningSettings(lora_rank=rank, load_in_4bit=is_qlora, gradient_checkpointing=is_qlora)
    pretrained = Pretrained(data.model_folder(), settings)
    _release_free_memory()
    before = _bytes_of("RssAnon")
    model = pretrained.build()
    model.cast(torch.float32)
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], fused=True)
    if is_trl:
        use_loss_of_trl(model)
    else:
        optimizer = pushreduce.DistributedOptimizer(
            optimizer, model, _STREAMING.algorithm, **_STREAMING.settings
        )
    _release_free_memory()
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    for _ in range(_NUM_STEPS):
        optimizer.zero_grad()
        loss_of(model, torch.randint(pretrained.num_tokens, _BATCH), is_trl=is_trl).backward()
        optimizer.step()
    print(f"peak bytes: {_bytes_of('VmHWM') - _bytes_of('RssFile') - before}\n", end="", flush=True)
    if not is_trl:
        optimizer.finish()


def measure(recipe: str, system: str) -> int:
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    command += ["--nproc-per-node", "1" if system == "TRL" else "2", "-m", __spec__.name, recipe, system]
    # glibc then returns each freed tensor to the system.
    variables = os.environ | {"MALLOC_MMAP_THRESHOLD_": "65536", "OMP_NUM_THREADS": "1"}
    output = subprocess.check_output(command, env=variables, text=True, timeout=_TIMEOUT_SECONDS)
    return max(map(int, re.findall(r"peak bytes: (\d+)", output)))


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    config, lines = AutoConfig.from_pretrained(data.model_folder()), []
    for recipe in ("fine-tune", "lora", "qlora"):
        for system, num_copies in (("TRL", 0), ("pushreduce", COPIES_OF_STREAMING)):
            options = {"recomputes": recipe == "qlora", "is_trl": system == "TRL"}
            counted = count(config, recipe, batch=_BATCH, on_gpu=False, **options)
            expected, real = counted.with_copies(num_copies), measure(recipe, system)
            figures = expected / 2**30, real / 2**30, real / expected
            lines.append([f"`{recipe}`", system, *(f"{each:.2f}" for each in figures)])
            print(lines[-1], flush=True)
    headings = ["Recipe", "System", "Calculated", "Measured", "Ratio"]
    with own_results.beside(HERE, ["real_memory.md"], publish=arguments.publish) as folder:
        write_table(folder / "real_memory.md", markdown_table(headings, lines))


if __name__ == "__main__":
    if sys.argv[2:] in (["TRL"], ["pushreduce"]):  # `measure` has started this process.
        _train(sys.argv[1], is_trl=sys.argv[2] == "TRL")
    else:
        main()
