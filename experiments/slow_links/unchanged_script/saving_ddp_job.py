"""A script for torchrun that saves AdamW's checkpoints in several ways, in turns. It prints each period's seconds.

Its arguments are the number of weights, the seconds of a step's passes, the steps of a period, and the number of turns.
"""

import json
import sys
import time
from pathlib import Path

import torch
from torch import distributed, nn

from experiments.slow_links.unchanged_script.full_size_ddp_job import SleepingModel

EXCLUDED = "Excluded"
WAITING = "Shared, with a barrier"
IN_BACKGROUND = "Shared, without a barrier"
FOLDERS = {EXCLUDED: "excluded", WAITING: "waiting", IN_BACKGROUND: "background"}
_NUM_TENSORS = 20
_COLUMNS = 250
_NUM_WARM_UP_STEPS = 20


def main() -> None:
    num_weights, seconds, num_steps, num_turns = map(float, sys.argv[1:])
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    shapes = _NUM_TENSORS * [[round(num_weights / _NUM_TENSORS / _COLUMNS), _COLUMNS]]
    model = nn.parallel.DistributedDataParallel(SleepingModel(shapes, seconds, rank))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)

    def train(count: int) -> None:
        for _ in range(count):
            model(torch.zeros(1)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

    train(_NUM_WARM_UP_STEPS)
    times: dict[str, list[float]] = {way: [] for way in FOLDERS}
    for _ in range(int(num_turns)):
        for way, folder in FOLDERS.items():
            began_at = time.monotonic()
            if rank == 0:
                Path(folder).mkdir(exist_ok=True)
                torch.save([model.state_dict(), optimizer.state_dict()], Path(folder, "last.pt"))
            if way != IN_BACKGROUND:
                distributed.barrier()
            train(int(num_steps))
            times[way].append(time.monotonic() - began_at)
    assert all(Path(FOLDERS[way], "last.pt").exists() for way in (WAITING, IN_BACKGROUND))
    print(json.dumps(times))
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
