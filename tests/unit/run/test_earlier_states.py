"""Which state a job under `pushreduce run` resumes, and what it says about those that it cannot use."""

import hashlib

import pytest

from pushreduce.communication.interface.agent_messages import RankEnvironment
from pushreduce.run.trainers import state_file
from pushreduce.run.trainers.earlier_states import EarlierStates

OF_TRAINER = {"learning_rate": "0.1"}
OF_JOB = {"the script": "1", "the module losses": "1", "the model's hidden_act": "silu"}


@pytest.fixture
def choose(tmp_path):
    def choose(changes=None, *, folder="first", command_id="command", file="1", call=0):
        path = str(tmp_path / folder)
        states = EarlierStates(
            RankEnvironment("", 0, True, 0, None, {}, path, "", command_id, {"the file a.yaml": file})
        )
        of_job = OF_TRAINER | OF_JOB | (changes or {})
        of_trainer = {name: of_job[name] for name in OF_TRAINER}
        return [states.choose(of_trainer, of_job) for _ in range(call + 1)][-1]

    return choose


def save(choice):
    state_file.write(choice.path, 5, {}, choice.origin)
    return choice.path


@pytest.mark.parametrize("subject", [*OF_TRAINER, *OF_JOB])
def test_a_change_is_named_and_undoing_it_resumes(choose, subject):
    path = save(choose())
    changed = choose({subject: "other"})
    assert changed.if_unused == f"The state {path} cannot be used after a change to {subject}."
    assert save(changed) != path
    assert choose().path == path


def test_a_changed_configuration_file_is_named_although_it_gives_another_folder(choose):
    save(choose())
    assert "a change to the file a.yaml" in choose(folder="second", file="2").if_unused


def test_a_setting_that_only_a_newer_library_has_keeps_the_state(choose):
    path = save(choose())
    assert choose({"the model's novelty": "1"}).path == path


def test_the_states_of_other_commands_and_calls_are_not_mentioned(choose):
    save(choose())
    for choice in (choose(folder="second", command_id="other"), choose(call=1)):
        assert not choice.path.exists()
        assert not choice.if_unused


def test_a_state_without_facts_is_resumed_with_a_warning_or_explained(choose, tmp_path):
    name = hashlib.sha256(ascii([OF_TRAINER | {"the script": "1"}, OF_TRAINER, 0]).encode()).hexdigest()[:16]
    state_file.write(path := tmp_path / "first" / name, 5, {})
    assert choose().path == path
    assert "did not record the script's modules" in choose().if_used
    assert str(path) in choose({"the script": "2"}).if_unused
