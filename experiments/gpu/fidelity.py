"""Holds few bits and PowerSGD to the yardstick with the layers of GPT-2, on one GPU that stands for two hosts.

    python -m experiments.gpu.fidelity
    python -m experiments.gpu.fidelity --rules ours:2 --seed 1

A rule is reshuffled, ours:BITS or powersgd:RANK. The model first learns the Python files that are installed beside
torch, and the exact run's model is then fine-tuned on the C++ headers there.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.bit_chooser import EARLY_BITS, EARLY_ROUNDS
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.setting import compression_of_width

HERE = Path(__file__).parent
DEVICE = torch.device("cuda", 0) if torch.cuda.is_available() else torch.device("cpu")
# A CPU only tries the script.
_WIDTH, _LAYERS, _LENGTH, _BATCH, _WORDS, _SHARE = (
    (768, 12, 512, 32, 8192, 1.0) if DEVICE.type == "cuda" else (64, 1, 16, 2, 300, 0.01)
)


class Task(NamedTuple):
    title: str
    pattern: str
    num_characters: int
    num_steps: int
    rate: float


_TASKS = (
    Task("Pre-training", "*.py", 50_000_000, 600, 6e-4),
    Task("Fine-tuning", "*.h", 12_000_000, 150, 5e-5),
)


def _texts(task: Task) -> list[str]:
    installed = Path(torch.__file__).parents[1 if DEVICE.type == "cuda" else 0]
    paths = sorted(installed.rglob(task.pattern))
    random.Random(0).shuffle(paths)
    texts, room = [], task.num_characters * _SHARE
    while paths and room > 0:
        texts.append(paths.pop().read_text(errors="replace")[:50_000])
        room -= len(texts[-1])
    return texts


def _rows_by_task() -> list[torch.Tensor]:
    from tokenizers import ByteLevelBPETokenizer

    by_task = [_texts(task) for task in _TASKS]
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(by_task[0][::8], _WORDS, show_progress=False)
    streams = (
        torch.cat([torch.tensor(each.ids).long() for each in tokenizer.encode_batch(texts)])
        for texts in by_task
    )
    return [tokens.unfold(0, _LENGTH, _LENGTH).to(DEVICE) for tokens in streams]


def _new_model(seed: int) -> nn.Module:
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(seed)
    sizes = {"n_embd": _WIDTH, "n_layer": _LAYERS, "n_head": _WIDTH // 64, "n_positions": _LENGTH}
    plain = {"bos_token_id": 0, "eos_token_id": 0, "activation_function": "gelu"}
    with DEVICE:
        model = GPT2LMHeadModel(GPT2Config(vocab_size=_WORDS, **sizes, **plain))
    return model.eval()  # It has no dropout then.


def _loss(module: nn.Module, rows: torch.Tensor) -> torch.Tensor:
    with torch.autocast("cuda", torch.bfloat16, enabled=rows.is_cuda):
        return module(input_ids=rows, labels=rows, use_cache=False).loss


def _on_two_hosts(model: nn.Module, bits: int, batches: torch.Tensor, update: Callable[[int], None]) -> None:
    parameters = list(model.parameters())

    def on_host(communicator: Communicator) -> None:
        # The hosts' weights are equal, so they share one model.
        buckets = GradientBuckets(communicator, parameters, compression_of_width(max(bits, EARLY_BITS)))
        for step, batch in enumerate(batches):
            if step == EARLY_ROUNDS:
                buckets.set_compression(compression_of_width(bits))
            loss = _loss(model, batch.chunk(2)[communicator.rank])
            buckets.send(dict(enumerate(torch.autograd.grad(loss, parameters))))
            means = buckets.wait()
            if communicator.rank == 0:
                for index, mean in means.items():
                    parameters[index].grad = mean
                update(step)
            communicator.barrier()

    SimulatedCluster(2).run(on_host)


def _train(
    model: nn.Module, task: Task, rule: str, rows: torch.Tensor, seed: int
) -> tuple[float, torch.Tensor]:
    """Returns the loss on held-out rows, and the change of the weights."""
    kind, _, number = rule.partition(":")
    num_steps = max(int(task.num_steps * _SHARE), 3)
    held_out, rows = rows[: 16 * _BATCH], rows[16 * _BATCH :]
    generator = torch.Generator().manual_seed(seed + 100 * (kind == "reshuffled"))
    order = torch.randperm(num_steps * _BATCH, generator=generator) * 7919 % len(rows)
    batches = rows[order.view(num_steps, _BATCH).to(DEVICE)]
    first = nn.utils.parameters_to_vector(model.parameters()).detach()
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), weight_decay=0.1, fused=True)

    def update(step: int) -> None:
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.param_groups[0]["lr"] = (
            task.rate * min(10 * (step + 1), (num_steps - step) / 0.9) / num_steps
        )
        optimizer.step()
        optimizer.zero_grad()

    if kind == "ours":
        _on_two_hosts(model, int(number), batches, update)
    else:
        module = model
        if kind == "powersgd":  # It is linear, so one rank with the whole batch gets the result of two.
            module = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=1000)
            state = powerSGD_hook.PowerSGDState(
                None, int(number), EARLY_ROUNDS, min_compression_rate=1, batch_tensors_with_same_shape=True
            )
            module.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
        for step, batch in enumerate(batches):
            _loss(module, batch).backward()
            update(step)
    with torch.no_grad():
        loss = torch.stack([_loss(model, batch) for batch in held_out.split(_BATCH)]).mean().item()
        return loss, nn.utils.parameters_to_vector(model.parameters()) - first


def _table(rows: Sequence[dict[str, str]]) -> str:
    lines = [
        [
            row["task"],
            f"`{row['rule']}`",
            row["seed"],
            f"{float(row['loss']):.3f}",
            f"{float(row['excess']) * 100:+.1f} %",
            f"{float(row['apart']):.2f}",
        ]
        for row in sorted(rows, key=lambda row: row["task"], reverse=True)
    ]
    return markdown_table(["Task", "Rule", "Seed", "Loss", "Over the exact run's", "Distance"], lines)


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument(
        "--rules", nargs="*", default="reshuffled ours:4 ours:2 powersgd:32 powersgd:128".split()
    )
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    seed = arguments.seed
    dist.init_process_group(
        "nccl" if DEVICE.type == "cuda" else "gloo", rank=0, world_size=1, store=dist.HashStore()
    )
    start = _new_model(seed).state_dict()
    with own_results.beside(HERE, ["fidelity.csv", "fidelity.md"], publish=arguments.publish) as folder:
        for task, rows in zip(_TASKS, _rows_by_task(), strict=True):
            for rule in ("exact", *arguments.rules):
                (model := _new_model(seed)).load_state_dict(start)
                loss, change = _train(model, task, rule, rows, seed)
                if rule == "exact":
                    exact_model, exact_loss, exact_change = model, loss, change
                row = {
                    "task": task.title,
                    "rule": rule,
                    "seed": seed,
                    "loss": loss,
                    "excess": loss / exact_loss - 1,
                }
                row["apart"] = float(torch.dist(change, exact_change) / exact_change.norm())
                print(row, flush=True)
                replace_rows(folder / "fidelity.csv", [row], ["task", "rule", "seed"])
            start = exact_model.state_dict()
        write_table(folder / "fidelity.md", _table(read_rows(folder / "fidelity.csv")))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
