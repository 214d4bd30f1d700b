"""Settings as people, Windows and editors write them give the same values as a clean file, or name the real cause."""

from __future__ import annotations

from pathlib import Path

import pytest

from pushreduce.cli import emulate, plan
from pushreduce.communication.simulated.cluster.model import load_cluster_model
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.migrations import migrate_settings
from pushreduce.research.training.settings.run import load, settings_class
from pushreduce.settings import yaml_text
from pushreduce.settings.file import load_values
from pushreduce.settings.section import SettingsError

CLEAN = """\
algorithm: localsgd
seed: 1000
run_dir: Runs/Zürich
data:
  dataset: fashion-mnist
optimizer:
  base_lr: 0.05
  nesterov: false
  decay_epochs: [30.0]
  max_grad_norm: null
localsgd:
  delay_steps: 2
  outer: none
"""


@pytest.fixture
def saved(tmp_path: Path):
    def save(content: str | bytes) -> Path:
        (path := tmp_path / "file.yaml").write_bytes(
            content.encode() if isinstance(content, str) else content
        )
        return path

    return save


@pytest.mark.parametrize(
    ("clean", "written"),
    [
        ("0.05", '"0.05"'),
        ("0.05", "' 5E-2 '"),
        ("0.05", "\u201c0.05\u201d"),
        ("1000", '"1000"'),
        ("1000", "1e3"),
        ("1000", "1_000"),
        ("1000", "01000"),
        ("false", "No"),
        ("false", '"false"'),
        ("false", "0"),
        ("[30.0]", '["30"]'),
        ("[30.0]", "30"),
        ("[30.0]", "[30.000]"),
        ("null", "None"),
        ("outer: none", "outer: None"),
        ("fashion-mnist", "Fashion_MNIST"),
        ("fashion-mnist", "\uff46ashion\u2011mnist"),
        ("base_lr", "Base-LR"),
        ("data:", "Data:"),
        ("delay_steps: 2", "Staleness: '2'"),
        ("seed: 1000", "seed:\t1000\t# comment\n\t"),
        ("seed: ", "seed:\xa0"),
        ("seed:", "lasgd:\n  # tau_max: 2\nFormat: '3'\nseed:"),
        ("\n", "\r\n"),
    ],
)
def test_another_spelling_gives_the_same_settings(saved, clean: str, written: str) -> None:
    assert clean in CLEAN
    expected = load(saved(CLEAN))
    assert (expected.optimizer.base_lr, expected.run_dir) == (0.05, "Runs/Zürich")
    assert repr(load(saved(CLEAN.replace(clean, written)))) == repr(expected)  # The types must agree too.


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("mark", ["\ufeff", ""])
def test_the_encoding_is_recognised(saved, encoding: str, mark: str) -> None:
    assert load(saved(f"{mark}{CLEAN}".encode(encoding))) == load(saved(CLEAN))


def test_none_is_text_only_in_quotes(saved) -> None:
    assert load(saved("run_dir: None")).run_dir is None
    assert load(saved(yaml_text.dump({"run_dir": "None"}))).run_dir == "None"


def test_a_value_in_its_former_section_may_be_quoted(saved) -> None:
    assert load(saved("data: {image_size: '32'}")).images.image_size == 32


def test_the_values_of_a_run_are_read_in_the_same_way(saved) -> None:
    path = saved("Seed: '3'\nplugin: {Name: '1'}".encode("utf-16"))
    values = load_values(settings_class(), path, kind="settings file", migrate=migrate_settings)
    assert values == {"seed": 3, "plugin": {"Name": "1"}}


def test_a_cluster_file_is_read_in_the_same_way(saved) -> None:
    text = 'Num-Hosts: "8"\r\nlink_bits_per_second: "1e9"\r\nlatency_seconds: 5E-5\r\nStep Seconds: .25\r\n'
    model = load_cluster_model(saved(text.encode("utf-16")), default_step_seconds=1.0)
    assert (model.num_hosts, model.link_bits_per_second, model.latency_seconds) == (8, 1e9, 5e-5)
    assert model.step_seconds == 0.25


MISTAKES = {
    "optimizer:\n  base_lr: 0,05": "base_lr must be a number, but is '0,05': a comma in a number is ambiguous",
    "seed: 1,000": "a comma in a number is ambiguous",
    "seed: 10.000": "seed must be a whole number, but is '10.000': the dot is ambiguous",
    "seed: 1\n---\n": "expected a single document in the stream, but found another",
    "seed: !!set [a]": "a tag is not valid",
    'run_dir: "\\U99999999"': "an escape is not valid",
    "seed: '1.5'": "seed must be a whole number",
    "seed: 9007199254740993.0": "seed must be a whole number",
    "seed: 1\nSeed: 2": "seed is given twice",
    "data:\n\tdataset: digits": "line 2: the line is indented with a tab",
    "```yaml\nseed: 1\n```": "line 1: this line is the fence of a Markdown code block",
    "seed: 1\n# Zürich".encode("cp1252"): "line 2, is not UTF-8",
    b"seed: 1\n" + "run_dir: a".encode("utf-16-le"): "UTF-16 without a byte-order mark",
    "#" * (yaml_text.MAX_BYTES + 1): "larger than the limit of 256 KiB",
    "seed: " + "[" * 100_000: "exceeds the limit of 10 levels",
    "a: &a [[[[[[1]]]]]]\nb: [[[[*a]]]]": "line 2: the nesting exceeds the limit",
    f"a: &a [{'1,' * 200}]\nb: [{'*a,' * 200}]": "line 2: the file exceeds the limit of 20000 values",
    "seed: &a [*a]": r"the alias \*a is part of its own value",
}


@pytest.mark.parametrize(("content", "cause"), MISTAKES.items(), ids=MISTAKES.values())
def test_a_mistake_is_one_line_with_its_cause(saved, content: str | bytes, cause: str) -> None:
    with pytest.raises(SettingsError, match=rf"file\.yaml.*{cause}") as raised:
        load(saved(content))
    assert "\n" not in str(raised.value)


def test_options_are_read_in_the_same_way() -> None:
    written = [
        "--Dataset",
        "Digits",
        "--Base_LR",
        '"0.05"',
        "--seed=1e3",
        "--algorithm",
        "SGP",
        "--staleness",
        "'2'",
    ]
    clean = "--dataset digits --base-lr 0.05 --seed 1000 --algorithm sgp --tau 2 --run-dir NONE".split()
    assert repr(parse([*written, "--max-grad-norm", "none", "--run-dir", "NONE"])) == repr(parse(clean))
    assert parse(clean).run_dir == "NONE"
    given = plan.build_parser().parse_or_raise("--cluster c --model m --shards IID --max-workers 1e2".split())
    assert (given.shards, given.max_workers) == ("iid", 100)


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("--base-lr 0,05", "comma"),
        ("--seed 1.5", "not a whole number"),
        ("--seed 10.000", "dot is ambiguous"),
    ],
)
def test_an_ambiguous_option_is_refused(words: str, cause: str) -> None:
    with pytest.raises(SettingsError, match=cause):
        parse(words.split())


def test_the_words_after_a_subcommand_are_passed_on_as_written() -> None:
    command = ["echo", "UP", "'status'", "--run-dir", "Run"]
    assert emulate.build_parser().parse_or_raise(["run", *command]).command == command


@pytest.mark.parametrize("text", ["", " \r\n", "\ufeff", "# seed: 1\n", "--- # A run\n  # seed: 1\n...\n"])
def test_a_file_without_settings_is_refused(text: str, tmp_path: Path) -> None:
    path = tmp_path / "settings.yaml"
    path.write_text(text)
    with pytest.raises(SettingsError, match="is empty or has only comments: check the path, or create"):
        parse(["--settings", str(path)])
    with pytest.raises(SettingsError, match="is empty or has only comments"):
        parse(["--run-dir", str(tmp_path), "--resume"])
