"""A release of Lightning that lacks a private name is refused before training."""

import re
from importlib import import_module
from pathlib import Path

import pytest

import pushreduce.integrations
from pushreduce.integrations.lightning_names import check_names
from pushreduce.patches import LIGHTNING_NAMES

lightning = pytest.importorskip("lightning")
OF_LIGHTNING = re.compile(r"(?:trainer|loop|optimization|module|call|seeds)\.(_[a-z]\w*)")


def test_a_missing_name_is_refused(monkeypatch):
    # Lightning would otherwise start MPI in this process, to look for a launcher.
    environment = import_module("lightning.pytorch.plugins.environments").LightningEnvironment()
    trainer = lightning.Trainer(accelerator="cpu", logger=False, plugins=[environment])
    trainer.strategy.connect(lightning.LightningModule())
    check_names(trainer, "lightning.pytorch")
    monkeypatch.delattr(type(trainer.fit_loop.epoch_loop), "_should_accumulate")
    with pytest.raises(ValueError, match=r"needs .*_should_accumulate, which Lightning \d.* lacks"):
        check_names(trainer, "lightning.pytorch")


def test_the_list_has_the_private_names_of_the_trainer_and_its_loops():
    folder = Path(pushreduce.integrations.__file__).parent
    paths = [*folder.glob("lightning*.py"), *folder.parent.glob("**/lightning*/*.py")]
    used = {name for path in paths for name in OF_LIGHTNING.findall(path.read_text())}
    listed = {word for name in LIGHTNING_NAMES for word in re.split("[.:]", name)}
    assert len(used) > 10
    assert used <= listed
