"""Each method of a Transformers `Trainer` has one wrapper, which calls its clients in the written order."""

import pytest
from torch import nn
from transformers import Trainer, TrainingArguments

from pushreduce.communication.interface.errors import UsageError
from pushreduce.integrations.transformers_trainer.stages import check_attributes, stages_of


@pytest.fixture
def trainer(tmp_path):
    return Trainer(nn.Linear(1, 1), TrainingArguments(str(tmp_path), use_cpu=True, report_to=[]))


def naming(client):
    return lambda proceed: [client, *proceed()]


def test_the_order_of_clients_does_not_depend_on_when_they_begin(trainer):
    trainer._maybe_log_save_evaluate = own = lambda: ["the script"]
    stages = stages_of(trainer)
    with stages.serving("last step", _maybe_log_save_evaluate=naming("last step")):
        wrapper = trainer._maybe_log_save_evaluate
        with (
            stages.serving("consensus", _maybe_log_save_evaluate=naming("consensus")),
            stages.serving("events", _maybe_log_save_evaluate=naming("events")),
        ):
            assert trainer._maybe_log_save_evaluate is wrapper
            assert wrapper() == ["events", "last step", "consensus", "the script"]
        assert wrapper() == ["last step", "the script"]
    assert trainer._maybe_log_save_evaluate is own


def test_a_wrapper_that_the_script_adds_stays(trainer):
    trainer.save_model = lambda: "own"
    with stages_of(trainer).serving("outputs", save_model=lambda _: "ours"):
        ours = trainer.save_model
        trainer.save_model = lambda: [ours()]
        assert trainer.save_model() == ["ours"]
    assert trainer.save_model() == ["own"]


def test_a_release_that_lacks_a_method_is_refused_by_its_name(trainer, monkeypatch):
    check_attributes(trainer)
    monkeypatch.delattr(Trainer, "_load_rng_state")
    with pytest.raises(UsageError, match=r"Trainer\._load_rng_state, which Transformers \S+ lacks"):
        check_attributes(trainer)
