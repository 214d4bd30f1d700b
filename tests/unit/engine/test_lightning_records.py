"""What a pass appends to a Lightning module's lists on one rank is replayed on another."""

import lightning
import pytest
import torch

from pushreduce.integrations.attached.lightning.package import Package
from pushreduce.integrations.attached.lightning.records import Recorder


def module_and_recorder(**attributes):
    module = lightning.LightningModule()
    vars(module).update(attributes)
    trainer = lightning.Trainer(accelerator="cpu", logger=False, enable_checkpointing=False)
    trainer.strategy.connect(module)
    trainer.optimizers = [torch.optim.SGD([torch.zeros(1)])]
    return module, Recorder(Package("lightning.pytorch"), trainer)


def record_of_appending(kind):
    module, recorder = module_and_recorder(seen=kind())

    def run():
        items = module.seen if kind is list else module.seen.setdefault("losses", [])
        items.append(0.5)
        return {}

    return recorder.record(run, with_outputs=False)


@pytest.mark.parametrize(("kind", "expected"), [(list, [0.5]), (dict, {"losses": [0.5]})])
def test_another_rank_gets_the_items(kind, expected):
    module, recorder = module_and_recorder(seen=kind())
    recorder.replay(record_of_appending(kind), pytest.fail)
    assert module.seen == expected


@pytest.mark.parametrize("attributes", [{}, {"seen": None}], ids=["missing", "None"])
@pytest.mark.parametrize(("kind", "name"), [(list, "seen"), (dict, "seen.losses")])
def test_a_rank_whose_passes_have_not_created_the_list_reports_that(kind, name, attributes):
    _, recorder = module_and_recorder(**attributes)
    differences = []
    recorder.replay(record_of_appending(kind), differences.append)
    assert differences == [f"the values in LightningModule.{name} come from each host's own passes"]
