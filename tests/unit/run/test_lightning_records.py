"""What a pass appends to a Lightning module's lists on one rank is replayed on another."""

from unittest.mock import Mock

import numpy as np
import pytest
import torch

from pushreduce.integrations.lightning_steps.records import Recorder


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


def test_the_first_items_of_a_dictionary_that_a_pass_creates_are_shared():
    record = record_of_appending(*module_and_recorder(seen=None), dict)
    module, recorder = module_and_recorder(seen={})
    recorder.replay(record, pytest.fail)
    assert module.seen == {"losses": [0.5]}


@pytest.mark.parametrize("attributes", [{}, {"seen": None}], ids=["missing", "None"])
@pytest.mark.parametrize("kind", [list, dict])
def test_a_list_that_a_pass_creates_reaches_every_rank_once(kind, attributes):
    creator = module_and_recorder(**attributes)
    record = record_of_appending(*creator, kind)
    for module, recorder in (creator, module_and_recorder(**attributes)):
        recorder.replay(record, pytest.fail)
        assert module.seen == ([0.5] if kind is list else {"losses": [0.5]})


@pytest.mark.parametrize(
    "array", [np.arange(6).reshape(2, 3)[:, ::-1], np.arange(3, dtype=">f4"), np.broadcast_to(1.0, (2, 2))]
)
def test_an_array_is_recorded_whatever_its_layout(array):
    module, recorder = module_and_recorder(seen=[])
    recorder.replay(recorder.record(lambda: module.seen.append(array) or {}, with_outputs=False), pytest.fail)
    np.testing.assert_array_equal(*module.seen, array)


@pytest.mark.parametrize("is_replaced", [False, True], ids=["cleared", "replaced"])
def test_a_list_that_an_epochs_first_pass_begins_anew_is_so_on_every_rank(is_replaced):
    module, recorder = module_and_recorder(seen=[1, 2])

    def run():
        if is_replaced:
            module.seen = []
        module.seen[:] = [3, 2]  # The last item is the same as before.
        return {}

    record = recorder.record(run, with_outputs=False, begins_epoch=True)
    assert module.seen == [1, 2]
    for receiver, its_recorder in ((module, recorder), module_and_recorder(seen=[1, 2])):
        its_recorder.replay(record, pytest.fail)
        assert receiver.seen == [3, 2]
