"""A program for torchrun that trains a small Llama with hybrid sharding, and prints the cost of its last steps.

Its arguments are the dtype in which FSDP2 reduces, and the numbers of steps before and in the measurement.
Two named pipes may follow. It then reads from the first before each step, and writes to the second after it.
"""

import json
import os
import sys
import time
from statistics import median

import psutil
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers import LlamaConfig, LlamaForCausalLM


def bytes_sent() -> int:
    return int(psutil.net_io_counters(pernic=True)["eth0"].bytes_sent)


def main(reduce_dtype: str, num_first_steps: int, num_timed_steps: int, pipes: list[int]) -> None:
    dist.init_process_group("gloo")
    shards = int(os.environ["LOCAL_WORLD_SIZE"])
    mesh = init_device_mesh(
        "cpu", (dist.get_world_size() // shards, shards), mesh_dim_names=("replicate", "shard")
    )
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=1024, hidden_size=256, intermediate_size=688, num_hidden_layers=4, num_attention_heads=4
    )
    model = LlamaForCausalLM(config)
    policy = MixedPrecisionPolicy(reduce_dtype=getattr(torch, reduce_dtype))
    for module in (*model.model.layers, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    generator = torch.Generator().manual_seed(dist.get_rank())
    seconds, sent = [], []
    for _ in range(num_first_steps + num_timed_steps):
        tokens = (torch.randint(1024, (4, 1), generator=generator) + 7 * torch.arange(64)) % 1024
        if pipes and dist.get_rank() == 0:
            os.read(pipes[0], 1)
        dist.barrier()
        began_at, sent_before = time.perf_counter(), bytes_sent()
        optimizer.zero_grad()
        model(tokens, labels=tokens, use_cache=False).loss.backward()
        optimizer.step()
        dist.barrier()
        seconds.append(time.perf_counter() - began_at)
        sent.append(bytes_sent() - sent_before)
        if pipes and dist.get_rank() == 0:
            os.write(pipes[1], b".")
    weights = torch.cat([parameter.full_tensor().detach().flatten() for parameter in model.parameters()])
    if dist.get_rank() == 0:
        result = {
            "seconds": median(seconds[num_first_steps:]),
            "bytes": median(sent[num_first_steps:]) / len(weights),
            "checksum": float(weights.double().sum()),
        }
        print("RESULT", json.dumps(result), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), [os.open(path, os.O_RDWR) for path in sys.argv[4:]])
