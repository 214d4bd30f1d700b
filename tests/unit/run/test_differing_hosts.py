"""Hosts may differ in their paths, devices and numbers of workers, but in nothing else that a script is given."""

import ast
import os

import pytest
import torch

from pushreduce.communication.runtime.job import config_files, fingerprints, job_facts
from pushreduce.run.agent.devices import Gpus
from pushreduce.run.agent.options import Options
from pushreduce.run.ddp.checkpoints import Checkpoints
from pushreduce.run.ddp.resumption import ResumePoint, Start, differing_weights


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def of_command(text):
    words = text.split()
    return Options("", ["python", "a.py", *words], words, "", Gpus(), 1, 2, False, 0, None, {}).of_script


def subject_between(first, second):
    return job_facts.difference([first, second], ["a", "b"]).partition(" differs")[0]


@pytest.mark.parametrize(
    ("first", "second", "option"),
    [
        ("--a 1 --b=2", "--b 2 --a=1", ""),
        ("--out x --logdir y --data /a", "--out y --logdir x --data existing", ""),
        ("--data /a --num-workers 4 -j8", "", ""),
        ("--device cuda:1 --gpus 2 loader.numWorkers=1", "--device cpu --gpus 1 loader.numWorkers=2", ""),
        ("--token -hush", "--token -shush", ""),
        ("--accelerator gpu --rank 0 --save a.pt", "--accelerator cpu --use_cpu --rank 1 --save b.pt", ""),
        ("--to existing/a", "--to existing/b", ""),
        ("--dataset org/a", "--dataset org/b", "--dataset"),
        ("--batch-per-worker 2", "--batch-per-worker 4", "--batch-per-worker"),
        ("--rate -1", "--rate -2", "--rate"),
        ("--flag", "", "--flag"),
        ("--drop-path 0.1", "--drop-path 0.2", "--drop-path"),
        ("--batch-size-per-gpu 1", "--batch-size-per-gpu 2", "--batch-size-per-gpu"),
        ("--dataset cifar10", "--dataset cifar100", "--dataset"),
        ("--max_tokens 1", "--max_tokens 2", "--max_tokens"),
        ("--output_dir x lr=1", "--output_dir x lr=2", "lr"),
        ("-phush", "-pshush", "-p"),
        ("hush==", "shush==", "argument 1"),
    ],
)
def test_a_differing_option_is_named_without_its_value(first, second, option):
    os.mkdir("existing")
    by_host = [of_command(first), of_command(second)]
    assert subject_between(*by_host) == (option and f"the script's {option}")
    assert "hush" not in repr(by_host)


@pytest.mark.parametrize(
    ("name", "first", "second", "is_refused"),
    [
        ("job.yaml", "scale: 1", "scale: 3", True),
        ("job.yaml", "a: 1\nb: 2", "a: 1", True),
        (
            "job.yaml",
            "a: !new:x.Y {k: 1}\nroot: x\nn: [/a]",
            "# Mine\r\nroot: y\r\na: !new:x.Y {k: 1}",
            False,
        ),
        ("job.yaml", "a: {{ b }} 1", "a: {{ b }} 2", True),
        ("job.toml", "[data]\ndir = 'x'\nworkers = 1", "[data]\ndir = 'y'\nworkers = 2", False),
        ("job.json", '{"a": {"lr": 1}}', '{"a": {"lr": 2}}', True),
        ("shard.json", "[1]", "[2]", False),
        (
            "job.sh",
            "export GPUS=0\npython a.py --data '/a'",
            "export GPUS=1\npython a.py \\\n --data /b # B",
            False,
        ),
        ("job.sh", "python a.py --lr 1", "python a.py --lr 2", True),
    ],
)
@pytest.mark.parametrize("prefix", ["", "other_"])
def test_configuration_files_are_compared_by_content(name, first, second, is_refused, prefix, tmp_path):
    by_host = []
    for file, text in [(name, first), (prefix + name, second)]:
        (tmp_path / file).write_text(text)
        by_host.append(of_command(f"--config {file}"))
    subject = "the script's --config" if prefix else f"the configuration file {name}"
    assert subject_between(*by_host) == (subject if is_refused else "")


def test_the_result_of_an_earlier_job_is_no_configuration(tmp_path):
    without = of_command("--output results.json")
    (tmp_path / "results.json").write_text('{"seconds": 1}')
    assert not subject_between(without, of_command("--output results.json"))


def test_the_option_must_be_given_to_all_hosts(monkeypatch):
    strict = of_command("--rate 1")
    monkeypatch.setenv(job_facts.ALLOW_VARIABLE, "1")
    assert not subject_between(of_command("--rate 1"), of_command("--rate 2"))
    assert subject_between(strict, of_command("--rate 1")).startswith("--allow-differences is False on a")


def test_of_the_opened_files_only_the_users_configuration_counts(tmp_path, monkeypatch):
    names = "conf/job.yaml config.json state.json .hydra/config.yaml out/config.json out/model.pt new.yaml".split()
    for name in names:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("{}")
        os.utime(name, (0, 2 if name == "new.yaml" else 0))
    monkeypatch.setattr(
        config_files, "_opened", {str(tmp_path / name) for name in names if ".pt" not in name}
    )
    monkeypatch.setattr(config_files, "_directory", tmp_path)
    monkeypatch.setattr(config_files, "_started_at", 1)
    assert set(config_files.facts()) == {job_facts.FILE + name for name in names[:2]}


@pytest.mark.parametrize(
    ("name", "first", "second", "is_refused"),
    [
        ("paths", "DATA = 'a'", "from pathlib import Path\nDATA = Path.home() / 'b'\nMORE = 'c'", False),
        ("paths", "SCALE = 1", "SCALE = 2", True),
        ("job", "LOSS = 'mse'", "LOSS = 'l1'", True),
        ("job", "DATA = 'existing'\nNUM_WORKERS = 4", "DATA = '/b'\nNUM_WORKERS = os.cpu_count()", False),
        (
            "job",
            "os.environ['CUDA_VISIBLE_DEVICES'] = '0'",
            "os.environ['CUDA_VISIBLE_DEVICES'] = '1'",
            False,
        ),
        ("job", "A = {'root': 'a', 'lr': 1}", "A = {'root': 'b', 'lr': 1}", False),
        ("job", "A = dict(root='/a', lr=1)", "A = dict(root='/a', lr=2)", True),
        (
            "job",
            "def f(workers=1): g('cpu', threads=1)",
            "def f(workers=2):\n 'Doc'\n g('cuda', threads=2)",
            False,
        ),
        ("job", "add_argument('--workers', default=1)", "add_argument('--workers', default=2)", False),
        ("job", "def f(x):\n output = x", "def f(x):\n output = -x", True),
    ],
)
def test_modules_may_differ_in_what_describes_their_hosts(name, first, second, is_refused):
    os.mkdir("existing")
    of_first = fingerprints.of_module(name, lambda: ast.parse(first))
    of_second = fingerprints.of_module(name, lambda: ast.parse(second))
    assert fingerprints.match(of_first, of_second) != is_refused


def start(host, name="", value=0.0, *, key="a.weight", weights="equal", **more):
    """Returns the start of a rank that has loaded a checkpoint with one weight, or none without a name."""
    checkpoints = Checkpoints()
    state = {key: torch.full((3,), value), "a.running_mean": torch.rand(3)}
    torch.save({"model": state, **more} if more else state, "file.pt")
    checkpoints._load(torch.load, "file.pt")
    (content,) = checkpoints.loaded.values()
    return Start(host, ResumePoint(), {name: content} if name else {}, weights)


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        ({"name": "w.pt"}, {"name": "w.pt", "value": 1.0}, "different weights under the name w.pt"),
        ({"name": "/a/w.pt"}, {"name": "/b/w.pt", "value": 1.0}, "different weights under the name"),
        ({"name": "w.pt", "seed": 0}, {"name": "w.pt", "seed": 1}, ""),
        ({"name": "w0.pt"}, {"name": "w1.pt", "value": 1.0}, ""),
        ({"name": "/rank0/w.pt"}, {"name": "/rank1/w.pt", "value": 1.0}, ""),
        ({"name": "shard.pt"}, {"name": "shard.pt", "value": 1.0, "key": "b.weight"}, ""),
        ({"name": "w.pt"}, {}, ""),
        ({"name": "w.pt"}, {"weights": "other"}, "a has loaded w.pt, which b lacks"),
        ({"name": "w.pt", "epoch": 3}, {}, "a has loaded w.pt, which b lacks"),
        ({}, {"name": "w.pt"}, "b has loaded w.pt, which a lacks"),
    ],
)
def test_hosts_load_equal_weights_or_their_own_files(first, second, words):
    starts = [start("a", **first), start("b", **second)]
    found = "".join(differing_weights(own, starts) for own in starts)
    assert words in found
    assert bool(found) == bool(words)


def test_the_edited_state_of_a_single_layer_counts_as_a_checkpoint(tmp_path):
    halved = {name: value / 2 for name, value in torch.nn.Linear(2, 2).state_dict().items()}
    torch.save({"model": halved, "step": 20}, tmp_path / "checkpoint.pt")
    torch.save({"inputs": torch.ones(2)}, tmp_path / "data.pt")
    loads = Checkpoints()
    for name in ("checkpoint.pt", "data.pt"):
        loads._load(torch.load, tmp_path / name)
    assert list(loads.loaded) == [str(tmp_path / "checkpoint.pt")]
