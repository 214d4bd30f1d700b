"""One machine's loop with `prepare`, which stops after its first epoch and resumes. It uses only public names.

Simulated ranks call `run`. `record_release.py` stores a copy with each release, and the tests run that copy.
"""

from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import pushreduce

CASES = {
    "allreduce": {"algorithm": "allreduce"},
    "forecast": {"algorithm": "pipesgd", "forecast": True},
    "scaled": {"algorithm": "localsgd", "local_steps": 4, "outer": "scaled"},
    "forecast-4bit": {"algorithm": "pipesgd", "forecast": True, "compression": "4bit:hadamard"},
    "auto": {"algorithm": "auto"},
    "auto-forecast": {"algorithm": "auto"},
    "auto-rounded": {"algorithm": "auto"},
    "pace": {"algorithm": "auto", "pace": "own"},
    "join": {"algorithm": "auto", "join": "a,b"},
}
NUM_SAMPLES, BATCH_SIZE, EPOCHS = 160, 8, 2
SECONDS_PER_SAMPLE = 0.02
INPUTS = torch.arange(5.0 * NUM_SAMPLES).view(-1, 5) ** 2 % 751 / 375 - 1


def run(case, way, index, communicator):
    """Trains, and writes the result to `results/prepared`.

    `way` is "start", or the state to resume from: "own" or "consensus". `index` is the number of the host.
    """
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 3))
    generator = torch.Generator().manual_seed(0)
    loader = DataLoader(range(NUM_SAMPLES), BATCH_SIZE, shuffle=True, generator=generator)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-4)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
    optimizer = pushreduce.DistributedOptimizer(optimizer, model, communicator=communicator, **CASES[case])
    loader, scheduler = optimizer.prepare(loader, scheduler, epochs=EPOCHS)

    stateful = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    folder = Path("prepared", case)
    if way != "start":
        for name, state in torch.load(
            folder / (f"own{index}.pt" if way == "own" else "consensus.pt")
        ).items():
            stateful[name].load_state_dict(state)
        generator.manual_seed(1)

    used = []
    # With `join`, a resumed loop runs over all epochs again, and the loader yields only what is left.
    num_passes = EPOCHS if case == "join" and way != "start" else 1
    for rows in (each for _ in range(num_passes) for each in loader):
        optimizer.zero_grad()
        communicator.clock.sleep(SECONDS_PER_SAMPLE * len(rows))
        nn.functional.mse_loss(model(INPUTS[rows]), INPUTS[rows, :3].sin()).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.2)
        optimizer.step()
        scheduler.step()
        used += rows.tolist()
    optimizer.finish()

    def save(name):
        folder.mkdir(parents=True, exist_ok=True)
        torch.save({key: each.state_dict() for key, each in stateful.items()}, folder / name)

    if way == "start":
        save(f"own{index}.pt")
    with optimizer.consensus():
        if way == "start" and index == 0:
            save("consensus.pt")
        Path("results/prepared").mkdir(parents=True, exist_ok=True)
        result = {"weights": model.state_dict(), "samples": optimizer.global_samples, "used": used}
        torch.save(result, f"results/prepared/{index}.pt")
    optimizer.close()
