"""What a pass appends to a Lightning module's lists on one rank is replayed on another."""

from unittest.mock import Mock

import pytest
import torch

from pushreduce.integrations.attached.lightning.records import Recorder


def module_and_recorder(**attributes):
    module = torch.nn.Module()
    vars(module).update(attributes, device=torch.device("cpu"))
    trainer = Mock(lightning_module=module, optimizers=[Mock(param_groups=[])], loggers=[], should_stop=False)
    return module, Recorder(Mock(), trainer)


def record_of_appending(module, recorder, kind):
    def run():
        if getattr(module, "seen", None) is None:
            module.seen = kind()
        items = module.seen if kind is list else module.seen.setdefault("losses", [])
        items.append(0.5)
        return {}

    return recorder.record(run, with_outputs=False)


@pytest.mark.parametrize(("kind", "expected"), [(list, [0.5]), (dict, {"losses": [0.5]})])
def test_another_rank_gets_the_items(kind, expected):
    record = record_of_appending(*module_and_recorder(seen=kind()), kind)
    module, recorder = module_and_recorder(seen=kind())
    recorder.replay(record, pytest.fail)
    assert module.seen == expected


@pytest.mark.parametrize("attributes", [{}, {"seen": None}], ids=["missing", "None"])
@pytest.mark.parametrize(("kind", "name"), [(list, "seen"), (dict, "seen.losses")])
def test_all_ranks_report_a_list_that_only_their_own_passes_create(kind, name, attributes):
    module, of_busy_rank = module_and_recorder(**attributes)
    _, of_idle_rank = module_and_recorder(**attributes)
    records = [record_of_appending(module, of_busy_rank, kind) for _ in range(2)]
    for recorder in (of_busy_rank, of_idle_rank):
        differences = set()
        for record in records:
            recorder.replay(record, differences.add)
        assert differences == {f"the values in Module.{name} come from each host's own passes"}


def test_a_constant_list_that_a_pass_creates_is_no_difference():
    module, recorder = module_and_recorder()

    def run():
        vars(module).setdefault("sizes", [3, 4])
        return {}

    for _ in range(2):
        recorder.replay(recorder.record(run, with_outputs=False), pytest.fail)
    assert module.sizes == [3, 4]
