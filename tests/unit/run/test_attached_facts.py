"""What the hosts of `pushreduce run` compare of their code and their models, and what they are told to do."""

import dataclasses
import importlib.util
import sys
import time
from argparse import Namespace

import pytest
import torch
from torch import nn

from pushreduce.algorithms.auto.explanation import same_as
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.job import job_facts, own_code
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.run.trainers import facts

FILES = {
    "own_entry.py": "import own_losses, own_library\n\ndef later():\n    from own_package.inner import late\n",
    "own_losses.py": "SMOOTHING = 0.0\nSCALE = 1\n",
    "own_package/inner/late.py": "from .. import relative\nraise SystemExit('it must not be run')\n",
    "own_package/relative.py": "",
    "own_unused.py": "",
    "own_library.py": "",
    "own_library-1.dist-info/RECORD": "own_library.py,,\n",
}


def difference(first, second):
    return job_facts.difference([first, second], ["a", "b"])


def code_of_host(folder, changes):
    for name, text in (FILES | changes).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text.encode())
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        importlib.import_module("own_entry")
        found = own_code.facts()
    for name in ("own_entry", "own_losses", "own_library"):
        del sys.modules[name]
    return found


@pytest.mark.slow_except("changes0-*", "changes3-*")
@pytest.mark.parametrize(
    ("changes", "module"),
    [
        ({"own_losses.py": "SMOOTHING = 0.5\nSCALE = 1\n"}, "own_losses"),
        ({"own_package/inner/late.py": "x = 1"}, "own_package.inner.late"),
        ({"own_package/relative.py": "x = 1"}, "own_package.relative"),
        ({"own_losses.py": "SMOOTHING = 0.0\r\nSCALE = 1\r\n"}, None),
        ({"own_losses.py": "SMOOTHING = 0.0\nSCALE = 1\nDATA = '/mnt/data'\n"}, None),
        ({"own_unused.py": "x = 1"}, None),
        ({"own_library.py": "VERSION = 2"}, None),
    ],
)
def test_only_a_change_of_the_users_own_code_is_refused(changes, module, tmp_path):
    by_rank = [code_of_host(tmp_path / "a", {}), code_of_host(tmp_path / "b", changes)]
    assert difference(*by_rank).partition(" differs")[0] == (
        f"the code in the module {module}" if module else ""
    )
    assert not difference(*(each | {job_facts.ALLOW: "True"} for each in by_rank))


def test_hosts_that_may_differ_are_not_promised_the_same_model(monkeypatch):
    assert "the same model" in same_as("DDP's")
    monkeypatch.setenv(job_facts.ALLOW_VARIABLE, "1")
    assert "the same model" not in same_as("DDP's")


LAYERS = """
import torch
DATA = "here"
SCALE = 2
def scaled(x):
    return SCALE * x
class Base(torch.nn.Module):
    def forward(self, x):
        return scaled(x).relu()
class Layer(Base):
    pass
"""


@pytest.mark.parametrize(
    ("old", "new", "is_refused"),
    [
        ("relu", "tanh", True),
        ("SCALE * x", "SCALE + x", True),
        ("SCALE = 2", "SCALE = 3", True),
        ("here", "there", False),
        ("    pass", "    # A comment\n    pass", False),
    ],
)
def test_the_code_of_the_models_layers_must_be_equal(old, new, is_refused, tmp_path, monkeypatch):
    by_rank = []
    for host, text in enumerate([LAYERS, LAYERS.replace(old, new)]):
        path = tmp_path / f"{host}.py"
        path.write_text(text)
        spec = importlib.util.spec_from_file_location("own_layers", path)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "own_layers", module)
        spec.loader.exec_module(module)
        by_rank.append(facts.of_model(nn.Sequential(module.Layer())))
    assert difference(*by_rank).startswith("the model's code in own_layers differs") == is_refused


@dataclasses.dataclass
class Config:
    window: int | None = None


class Model(nn.Module):
    def __init__(self, activation=nn.Tanh, dropout=0.0, **attributes):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(2, 2), activation(), nn.Dropout(dropout))
        vars(self).update(attributes)


@pytest.mark.parametrize(
    ("name", "values", "subject"),
    [
        ("activation", (nn.Tanh, nn.ReLU), "layers.*.class is Linear, Tanh, Dropout on a but Linear, ReLU"),
        ("dropout", (0.0, 0.1), "layers.*.p is 0 on a but 0.1 on b"),
        ("temperature", (1, 0.5), "temperature is 1 on a but 0.5 on b"),
        ("function", (torch.relu, torch.tanh), "function is relu on a but tanh on b"),
        ("config", (Config(), Config(4)), "config.window is None on a but 4 on b"),
    ],
)
def test_a_setting_of_a_plain_model_is_named(name, values, subject):
    found = difference(*(facts.of_model(Model(**{name: each})) for each in values))
    assert found.startswith(f"the model's {subject}")


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("dropout", (0, 0.0)),
        ("vocabulary", ("/home/a/words", "words.txt")),
        ("target", ("cpu", "cuda:0")),
        ("_hparams", ({"num_workers": 0, "data_dir": "a"}, {"num_workers": 8, "data_dir": "b"})),
        ("hub_token", ("one", "another")),
        ("args", (Namespace(out="a"), Namespace(out="b"))),
        ("hfToken", ("one", "another")),
        ("stamp", (time.strftime("%Y-%m-%d_1"), time.strftime("%Y-%m-%d_2"))),
        ("_seconds", (1, 2)),
        ("began", (time.time(), time.time() + 5)),
    ],
)
def test_models_may_differ_in_what_describes_their_hosts(name, values):
    assert not difference(*(facts.of_model(Model(**{name: each})) for each in values))


def test_lightnings_hyperparameters_are_compared_like_options(monkeypatch):
    def compare(name, *values):
        def body(ranks):
            facts.compare(facts.of_model(Model(_hparams={name: values[ranks.rank]})), ranks, "fit()")

        SimulatedCluster(2).run(body)

    compare("run_id", "a", "b")
    compare("out", "a", "b")
    with pytest.raises(UsageError, match=r"hparams\.margin differs"):
        compare("margin", 1, 2)
    monkeypatch.setenv(job_facts.ALLOW_VARIABLE, "1")
    compare("margin", 1, 2)


def test_a_counter_that_training_has_changed_is_no_other_model():
    model = Model(num_passes=0)
    before = facts.of_model(model)
    model.num_passes = 7
    assert not difference(before, facts.of_model(model))


def test_a_configuration_is_compared_as_far_as_both_versions_of_transformers_have_it():
    from transformers import LlamaConfig

    def facts_with(**entries):
        return facts.of_model(Model(config=LlamaConfig(**entries)))

    assert not difference(facts_with(), facts_with(name_or_path="a/b", use_cache=False, only_in_version_4=1))
    assert "hidden_act is silu on a but relu on b" in difference(facts_with(), facts_with(hidden_act="relu"))
    assert "rope_theta is 10000 on a but 500 on b" in difference(facts_with(), facts_with(rope_theta=500.0))


def test_a_gpu_without_bfloat16_is_a_reason_to_use_float16_on_all_hosts():
    of_weights = difference(facts.of_model(Model().half()), facts.of_model(Model().bfloat16()))
    of_arguments = difference({"fp16": "True"}, {"fp16": "False"})
    of_lightning = difference({"precision": "16-mixed"}, {"precision": "bf16-mixed"})
    assert of_weights.endswith("use float16 on all hosts")
    assert of_arguments.endswith("use float16 on all hosts")
    assert of_lightning.endswith("use float16 on all hosts")
