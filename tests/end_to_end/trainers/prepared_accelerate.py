"""With `optimizer.prepare`, an Accelerate script follows the steps that it takes on one process.

The ranks average their models after every step of SGD, and one process then trains on the batches that they have had.
"""

from itertools import batched

import prepared_data as data
import pytest
import torch
from accelerate import Accelerator, DataLoaderConfiguration, skip_first_batches

import pushreduce

LOCAL_STEPS = {"algorithm": "localsgd", "local_steps": 1}


def train(make_loader, resumes, **options):
    configuration = DataLoaderConfiguration(**options)
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=3, dataloader_config=configuration)
    torch.manual_seed(0)
    model = data.new_model()
    loader = make_loader()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    optimizer = pushreduce.DistributedOptimizer(optimizer, model, **LOCAL_STEPS)
    loader, scheduler = optimizer.prepare(loader, scheduler)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    epochs = [loader] * 3
    if resumes:
        accelerator.load_state("checkpoint")
        if not accelerator.use_stateful_dataloader:
            epochs[0] = skip_first_batches(loader, 3)
    batches = []
    for epoch in epochs:
        batches.append([])
        for inputs, rows in epoch:
            with accelerator.accumulate(model):
                accelerator.backward(data.losses_of(model, inputs).mean())
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            batches[-1].append(accelerator.gather(rows).tolist())
            if list(map(len, batches)) == [3] and not resumes:
                accelerator.save_state("checkpoint")
    optimizer.optimizer.finish()
    optimizer.optimizer.close()
    return batches, [scheduler.get_last_lr(), list(model.parameters())]


def train_alone(epochs):
    torch.manual_seed(0)
    model = data.new_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for step in (step for batches in epochs for step in batched(batches, 3, strict=False)):
        for rows in step:
            parts = data.INPUTS[rows].tensor_split(min(2, len(rows)))
            (sum(data.losses_of(model, part).mean() for part in parts) / len(parts) / 3).backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    return [scheduler.get_last_lr(), list(model.parameters())]


def check_opposite_order():
    accelerator = Accelerator(cpu=True)
    model = data.new_model()
    optimizer = pushreduce.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), 0.1), model, **LOCAL_STEPS
    )
    model, optimizer, loader = accelerator.prepare(model, optimizer, data.shuffled())
    with pytest.raises(ValueError, match=r"before accelerator\.prepare"):
        optimizer.prepare(loader)
    optimizer.optimizer.close()

    model = accelerator.prepare(data.new_model())
    optimizer = pushreduce.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), 0.1), model, **LOCAL_STEPS
    )
    loader = optimizer.prepare(data.shuffled())
    with pytest.raises(ValueError, match=r"before accelerator\.prepare"):
        accelerator.prepare(optimizer, loader)
    optimizer.close()


CASES = [(each, {}) for each in (data.shuffled, data.with_workers, data.weighted, data.uneven, data.stream)]
CASES.append((data.shuffled, {"use_seedable_sampler": True}))
if data.HAS_TORCHDATA:
    CASES.append((data.stateful, {"use_stateful_dataloader": True}))

if __name__ == "__main__":
    pushreduce.init()
    for make_loader, options in CASES:
        name = f"{make_loader.__name__}, {options}"
        epochs, result = train(make_loader, False, **options)
        data.assert_same(name, result, train_alone(epochs))
        assert epochs[0] != epochs[1], name
        if make_loader is not data.weighted:
            assert all(
                sorted(row for rows in batches for row in rows) == [*range(data.SIZE)] for batches in epochs
            ), name
        later_epochs, resumed = train(make_loader, True, **options)
        assert later_epochs[0] == epochs[0][3:], name
        data.assert_same(f"{name}, resumed", resumed, train_alone([epochs[0], *later_epochs[1:]]))
        # Accelerate does not count the epoch of `skip_first_batches`, on which some samplers base their order.
        assert options or make_loader is data.uneven or later_epochs[1:] == epochs[1:], name
    check_opposite_order()
    print("all checks passed")
