"""Tests that every algorithm trains a translation model, and that the run directory suffices to translate later."""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import counting_aloud
import pytest
import torch
from counting_aloud import write_corpus
from slow_cases import slow_except
from small_loop import build

from pushreduce import algorithms
from pushreduce.cli import translate
from pushreduce.communication.interface.agreement import AgreedError
from pushreduce.communication.runtime.environment import describe_process
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.model import load_model
from pushreduce.research.training.rank_setup import run_rank
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.research.training.settings.run import Settings, check, run_settings
from pushreduce.research.training.settings.training import TrainingSettings
from pushreduce.research.training.translator import Translator, cut
from pushreduce.workloads import build_workload
from pushreduce.workloads.components.vocabulary import Vocabulary
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.translation import beam_search
from pushreduce.workloads.translation.model import SIZES, Size
from pushreduce.workloads.translation.settings import TranslationSettings

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_corpus(tmp_path_factory.mktemp("corpus"))


def settings_of(corpus: Path, **changes) -> Settings:
    return run_settings(
        data=DataSettings(
            dataset="translation", data_dir=str(corpus), model="transformer-tiny", batch_size_per_rank=128
        ),
        translation=TranslationSettings(max_extra_tokens=3),
        optimizer=OptimizerSettings(
            optimizer="adam", base_lr=1e-2, reference_batch_size=256, weight_decay=0.0, schedule="constant"
        ),
        training=TrainingSettings(epochs=0.5),
        **changes,
    )


@pytest.fixture(autouse=True, scope="module")
def _a_model_for_few_words() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(SIZES, "transformer-tiny", Size(32, 64, num_heads=2, num_layers=1, dropout=0.0))
        yield


@pytest.mark.slow_except("lasgd")
@pytest.mark.parametrize("name", slow_except(algorithms.specs(), "allreduce", "lasgd"))
def test_every_algorithm_trains_it(corpus: Path, tmp_path: Path, name: str) -> None:
    settings = settings_of(corpus, algorithm=name)
    check(settings)

    def body(communicator):
        loop = build(settings, communicator, tmp_path)
        assert loop.run()
        return loop.run_directory.metrics(0)

    path = SimulatedCluster(2).run(body)[0]
    records = read_records(path)
    first = next(record["loss"] for record in records if record["kind"] == "step")
    (evaluation,) = (record for record in records if record["kind"] == "evaluation")
    assert evaluation["validation_loss"] < 0.8 * first
    assert 0 <= evaluation["bleu"] <= 100


def train(settings: Settings) -> None:
    """Runs everything that `pushreduce train` does after start-up, on two simulated ranks."""
    environment = describe_process(2)

    def body(communicator):
        workload = build_workload(
            settings.data, settings.of_workload, seed=0, rank=communicator.rank, size=communicator.size
        )
        return run_rank(
            settings,
            communicator,
            workload,
            CPU,
            stop_signal=lambda: None,
            environment=environment,
            start_command="",
            in_own_process=False,
        )

    assert SimulatedCluster(2).run(body) == [0, 0]


@pytest.fixture(scope="module")
def run(corpus: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    run = tmp_path_factory.mktemp("runs") / "run"
    train(settings_of(corpus, run_dir=str(run)))
    return run


def test_a_model_is_not_used_with_another_vocabulary(corpus: Path, run: Path, tmp_path: Path) -> None:
    log = (run / "log.txt").read_text()
    assert log.count("BLEU is measured as sacrebleu nrefs:1") == 1
    other = write_corpus(tmp_path, seed=1)
    settings = settings_of(other, run_dir=str(run), resume=True)
    with pytest.raises(AgreedError, match=r"vocabulary\.model does not match the current translation data"):
        train(settings)
    evaluation = replace(settings, run_dir=None, resume=False, evaluate=str(run / "model.pt"))
    for directory, words in ((other, "use the same --data-dir"), (corpus, None)):
        evaluation = replace(evaluation, data=replace(evaluation.data, data_dir=str(directory)))
        workload = build_workload(evaluation.data, evaluation.of_workload, seed=0, rank=0, size=1)
        if words is None:
            load_model(evaluation, workload, CPU)
        else:
            with pytest.raises(ValueError, match=words):
                load_model(evaluation, workload, CPU)


def test_a_finished_model_can_be_measured_with_a_larger_beam(run: Path) -> None:
    settings = parse(["--evaluate", str(run / "model.pt"), "--beam-size", "4"])
    assert settings.of_workload == TranslationSettings(max_extra_tokens=3, beam_size=4)


def run_translate(
    monkeypatch: pytest.MonkeyPatch, *arguments: str | Path, text: str = "", encoding="utf-8"
) -> None:
    monkeypatch.setattr(sys, "argv", ["translate", *map(str, arguments)])
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(text.encode(encoding)))))
    translate.main()


def test_lines_come_back_in_their_order(corpus, run, monkeypatch, capsys, tmp_path) -> None:
    sources = (corpus / "validation.en").read_text().splitlines()
    lines = [sources[0], "", *sources[1:], "  ", " , ".join(sources * 3), "one"]
    monkeypatch.setattr(translate, "_LINES_AT_A_TIME", 10)
    references = tmp_path / "references"
    references.write_text("".join(f"{counting_aloud.translate(line)}\n" for line in lines))
    run_translate(monkeypatch, run, "--reference", references, text="\n".join(lines))
    captured = capsys.readouterr()
    translated = captured.out.split("\n")[:-1]
    assert len(translated) == len(lines)
    assert [bool(line) for line in translated] == [bool(line.strip()) for line in lines]
    assert re.fullmatch(r"BLEU \d+\.\d\d, sacrebleu nrefs:1\|.*\n", captured.err)
    translator = Translator(run, beam_size=4)
    for line, expected in list(zip(lines, translated, strict=True))[:5]:
        assert translator.translate([line]) == [expected]


@pytest.mark.parametrize(("encoding", "ending"), [("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("utf-8", "\r")])
def test_input_from_other_systems_is_read_alike(encoding, ending, run, monkeypatch, capsys, tmp_path) -> None:
    lines = ["one \u00e9 two three", "four five six seven"]
    monkeypatch.setattr(Translator, "translate", lambda _, given: list(given))
    (tmp_path / "references").write_bytes(ending.join([*lines, "", ""]).encode(encoding))
    run_translate(
        monkeypatch, run, "--reference", tmp_path / "references", text=ending.join(lines), encoding=encoding
    )
    captured = capsys.readouterr()
    assert captured.out == "".join(f"{line}\n" for line in lines)
    assert captured.err.startswith("BLEU 100.00")


def test_a_translation_is_one_line_whatever_the_model_says(run, monkeypatch, capfdbinary) -> None:
    # The byte tokens follow the four special tokens.
    line_feed, letter = (4 + ord(character) for character in "\nx")
    found = beam_search.Hypothesis([letter, line_feed, letter], 0.0)
    monkeypatch.setattr(
        "pushreduce.research.training.translator.beam_search", lambda _, source, **__: [found] * len(source)
    )
    run_translate(monkeypatch, run, text="one\ntwo")
    assert capfdbinary.readouterr().out == b"x x\n" * 2


@pytest.mark.parametrize(
    "text", ["One two. Three! " * 200, "one two " * 300, "x" * 3000, "A. " + "one " * 500]
)
def test_a_long_line_is_split_at_sentence_boundaries_if_possible(corpus: Path, text: str) -> None:
    vocabulary = Vocabulary(corpus / "tokens.en-de" / "vocabulary.model")
    parts = cut(text, vocabulary)
    assert len(parts) > 1
    assert max(map(len, parts)) <= 200
    texts = vocabulary.decode(parts)
    assert "".join(texts).replace(" ", "") == text.replace(" ", "")
    if "!" in text:
        assert all(part[-1] in ".!" for part in texts)


def test_unusable_runs_and_arguments_give_a_one_line_error(
    corpus, run, monkeypatch, capsys, tmp_path
) -> None:
    (tmp_path / "images").mkdir()
    (tmp_path / "images" / "settings.yaml").write_text("data: {dataset: digits}")
    (tmp_path / "short").write_text("eins\n")
    (tmp_path / "empty").touch()
    (tmp_path / "latin").write_bytes(b"eins\nf\xfcnf\n")
    for arguments, words in {
        (tmp_path / "nothing",): "nothing",
        (tmp_path / "images",): "was trained on digits",
        (run, "--beam-size", "0"): "--beam-size must be 1 or more",
        (run, "--reference", tmp_path / "short"): "has 1 lines, and 2 were translated",
        (run, "--reference", tmp_path / "latin"): "latin, line 2, is not UTF-8",
        (run, "--reference", tmp_path / "empty"): "are empty",
    }.items():
        with pytest.raises(SystemExit) as ending:
            run_translate(monkeypatch, *arguments, text="" if "empty" in str(arguments[-1]) else "one\ntwo")
        assert ending.value.code == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert line.startswith("translate: ")
        assert words in line
