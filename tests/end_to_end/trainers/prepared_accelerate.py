"""With `optimizer.prepare`, an Accelerate script has the weights that it has on one process.

Run it first with the argument "alone", which saves the expected results, and then on several ranks.
"""

import sys

import prepared_data as data
import pytest
import torch
from accelerate import Accelerator, DataLoaderConfiguration, skip_first_batches

import pushreduce

IS_ALONE = "alone" in sys.argv


def train(make_loader, resumes, **options):
    configuration = DataLoaderConfiguration(**options)
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=3, dataloader_config=configuration)
    torch.manual_seed(0)
    model = data.new_model()
    loader = make_loader()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    if not IS_ALONE:
        optimizer = pushreduce.DistributedOptimizer(optimizer, model, "allreduce")
        loader, scheduler = optimizer.prepare(loader, scheduler)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    epochs = [loader] * 3
    if resumes:
        accelerator.load_state("checkpoint")
        if not accelerator.use_stateful_dataloader:
            epochs[0] = skip_first_batches(loader, 3)
    batches = []
    for epoch in epochs:
        for inputs, rows in epoch:
            with accelerator.accumulate(model):
                accelerator.backward(data.losses_of(model, inputs).mean())
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            batches.append(accelerator.gather(rows))
            if len(batches) == 3 and not resumes:
                accelerator.save_state("checkpoint")
    if not IS_ALONE:
        optimizer.optimizer.finish()
        optimizer.optimizer.close()
    return batches, scheduler.get_last_lr(), list(model.parameters())


def check_opposite_order():
    accelerator = Accelerator(cpu=True)
    model = data.new_model()
    optimizer = pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, "allreduce")
    model, optimizer, loader = accelerator.prepare(model, optimizer, data.shuffled())
    with pytest.raises(ValueError, match=r"before accelerator\.prepare"):
        optimizer.prepare(loader)
    optimizer.optimizer.close()

    model = accelerator.prepare(data.new_model())
    optimizer = pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, "allreduce")
    loader = optimizer.prepare(data.shuffled())
    with pytest.raises(ValueError, match=r"before accelerator\.prepare"):
        accelerator.prepare(optimizer, loader)
    optimizer.close()


CASES = [(each, {}) for each in (data.shuffled, data.with_workers, data.weighted, data.uneven, data.stream)]
CASES.append((data.shuffled, {"use_seedable_sampler": True}))
if data.HAS_TORCHDATA:
    CASES.append((data.stateful, {"use_stateful_dataloader": True}))

if __name__ == "__main__":
    if not IS_ALONE:
        pushreduce.init()
    results = {
        f"{make_loader.__name__}, {options}, {resumes=}": train(make_loader, resumes, **options)
        for make_loader, options in CASES
        for resumes in (False, True)
    }
    if IS_ALONE:
        torch.save(results, "expected.pt")
    else:
        for name, expected in torch.load("expected.pt").items():
            data.assert_same(name, results[name], expected)
        check_opposite_order()
        print("all checks passed")
