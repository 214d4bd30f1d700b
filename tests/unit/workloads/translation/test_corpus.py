"""Tests reading real-world parallel text: line endings, skipped pairs and the detection of stale tokens."""

from __future__ import annotations

import gzip
import lzma
import os
import re
import shutil
import signal
import threading
from pathlib import Path

import numpy as np
import pytest
import sentencepiece
from hypothesis import given
from hypothesis import strategies as st

from pushreduce.cli.prepare_translation import main
from pushreduce.research.training.settings.command_line import parse
from pushreduce.settings.section import SettingsError
from pushreduce.workloads.components.vocabulary import train_vocabulary
from pushreduce.workloads.translation.corpus import Corpus, open_corpus
from pushreduce.workloads.translation.text import read_lines

PAIRS = [(f"the {i} of {j}", f"die {i} von {j} und") for i in range(12) for j in "abcdefghijklm"]
DIFFICULT = [
    (b"windows ends a line so\r", b"so endet dort eine Zeile\r"),
    ("one\u2028line, not\x0ctwo".encode(), "eine\u2029Zeile, nicht\rzwei".encode()),
    (b"", "eine leere hat keine Übersetzung".encode()),
    (b"blanks are nothing", b" \t "),
    (b"not UTF-8", "größer".encode("latin-1")),
    (b"100 " * 100, b"50 " * 50),
    (b"a b c d e f g h i j k l m n o p", b"a"),
]
OPTIONS = ["--vocabulary-size", "330", "--max-tokens", "60", "--max-length-ratio", "8"]


def write(directory: Path, name: str, pairs: list[tuple[bytes, bytes]]) -> None:
    for side, language in enumerate(("en", "de")):
        (directory / f"{name}.{language}").write_bytes(b"".join(pair[side] + b"\n" for pair in pairs))


def append(path: Path, content: bytes) -> None:
    path.write_bytes(path.read_bytes() + content)


def open_it(directory: Path) -> Corpus:
    return open_corpus(directory, source_language="en", target_language="de", validation_set="newstest2013")


def refusal(directory: Path, capsys: pytest.CaptureFixture[str], *options: str) -> str:
    """Asserts that preparing the text exits with code 2, and returns the one-line error."""
    with pytest.raises(SystemExit) as ending:
        main([str(directory), *OPTIONS, *options])
    assert ending.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    return line


@pytest.fixture(scope="module")
def prepared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("corpus")
    plain = [(source.encode(), target.encode()) for source, target in PAIRS]
    write(directory, "train", [*plain, *DIFFICULT] * 4)
    write(directory, "newstest2013", [("the\u2028a \r".encode(), b"  die  von a\r"), (b"b of c", b"b von c")])
    main([str(directory), *OPTIONS])
    return directory


@pytest.fixture
def corpus(prepared: Path, tmp_path: Path) -> Path:
    """Returns a copy of the prepared corpus that a test may damage."""
    return shutil.copytree(prepared, tmp_path / "corpus")


@given(
    lines=st.lists(
        st.text().filter(lambda line: "\n" not in line and "\0" not in line and line[-1:] != "\r"), min_size=1
    )
)
def test_only_a_line_feed_ends_a_line(lines: list[str], tmp_path_factory: pytest.TempPathFactory) -> None:
    path = tmp_path_factory.getbasetemp() / "lines.en"
    text = "".join(f"{line}\n" for line in lines).encode()
    path.write_bytes(b"\xef\xbb\xbf" + text)
    assert list(read_lines(path)) == lines
    compressed = path.with_name("lines.en.gz")
    compressed.write_bytes(gzip.compress(text.replace(b"\n", b"\r\n")))
    assert list(read_lines(compressed)) == [
        line.removeprefix("\ufeff") if i == 0 else line for i, line in enumerate(lines)
    ]


def test_memory_mapped_tokens_decode_to_the_usable_pairs(prepared: Path) -> None:
    corpus = open_it(prepared)
    usable = [
        *PAIRS,
        ("windows ends a line so", "so endet dort eine Zeile"),
        ("one line, not two", "eine Zeile, nicht zwei"),
    ]
    for side, sentences in enumerate(corpus.train):
        assert isinstance(sentences.tokens, np.memmap)
        assert isinstance(sentences.starts, np.memmap)
        assert sentences.tokens.dtype == np.uint16
        text = corpus.vocabulary.decode(sentences[i] for i in range(len(sentences)))
        assert text == [pair[side] for pair in usable] * 4
        assert sentences.lengths.tolist() == [len(sentences[i]) for i in range(len(sentences))]


@pytest.mark.parametrize(
    ("name", "save"),
    [
        ("{}.en", lambda text: text.replace("\n", "\r\n").encode("utf-16")),
        ("{}.en", lambda text: text.replace("\n", "\r").encode()),
        ("{}.EN", lambda text: f"{text}\n \n".encode("utf-8-sig")),
        ("{}.en.txt", lambda text: text.rstrip().encode()),
        ("{}.en.xz", lambda text: lzma.compress(text.encode())),
        ("{}.en.gz", str.encode),  # A browser has decompressed it.
    ],
)
def test_text_from_other_systems_gives_the_same_corpus(name: str, save, tmp_path: Path) -> None:
    for stem in ("train", "newstest2013"):
        (tmp_path / name.format(stem)).write_bytes(save("".join(f"{source}\n" for source, _ in PAIRS)))
        (tmp_path / f"{stem}.de").write_text("".join(f"{target}\n" for _, target in PAIRS) + "\n")
    main([str(tmp_path), *OPTIONS])
    record = tmp_path / "tokens.en-de" / "record.json"
    record.write_text(record.read_text(), "utf-8-sig")
    corpus = open_it(tmp_path)
    for halves in (corpus.train, corpus.validation):
        decoded = (corpus.vocabulary.decode(half[i] for i in range(len(half))) for half in halves)
        assert list(zip(*decoded, strict=True)) == PAIRS


def test_references_are_kept_verbatim(prepared: Path) -> None:
    corpus = open_it(prepared)
    assert corpus.references == ["  die  von a", "b von c"]
    assert corpus.vocabulary.decode(corpus.validation[0][i] for i in (0, 1)) == ["the a", "b of c"]


def test_says_how_many_pairs_it_leaves_out_and_why(corpus: Path, capsys: pytest.CaptureFixture[str]) -> None:
    main([str(corpus), *OPTIONS])
    told, _ = capsys.readouterr().out.split("to train on it:")
    first, *others = told.splitlines()
    assert f"{4 * (len(PAIRS) + 2)} pairs" in first
    reasons = {line.split(": ")[1]: int(line.split()[0]) for line in others}
    assert reasons == {
        "a line is not UTF-8 text": 4,
        "a sentence is empty": 8,
        "a sentence has over 60 tokens": 4,
        "one sentence has over 8 times the tokens": 4,
    }


@pytest.mark.parametrize("longer", ["en", "de"])
def test_files_that_do_not_match_are_named_with_their_lines(
    longer: str, corpus: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(corpus, "train", [(b"a", b"b")] * 5)
    with open(corpus / f"train.{longer}", "ab") as file:
        file.write(b"more\nand more\n")
    line = refusal(corpus, capsys)
    for language in ("en", "de"):
        assert f"train.{language} " in line
        assert f" {7 if language == longer else 5}" in line


def test_a_failure_keeps_the_previously_prepared_corpus(
    corpus: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = sorted((corpus / "tokens.en-de").iterdir())
    assert "cannot train a vocabulary of 60000" in refusal(corpus, capsys, "--vocabulary-size", "60000")
    assert sorted((corpus / "tokens.en-de").iterdir()) == before
    open_it(corpus)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda corpus: (corpus / "train.de").unlink(), "cannot find .*train.de or train.de.gz"),
        (lambda corpus: write(corpus, "train", []), "are empty"),
        (
            lambda corpus: write(corpus, "train", [(b"a", b"")] * 9),
            "a sentence is empty|cannot train a vocabulary",
        ),
        (
            lambda corpus: write(corpus, "train", [(b"a", "ß".encode("latin-1"))] * 9),
            "9 of 9 pairs are not UTF-8",
        ),
        (lambda corpus: (corpus / "train.en").write_text("a b c\n" * 9, "utf-16-le"), "are not UTF-8|has"),
        (
            lambda corpus: (corpus / "train.en").write_bytes(gzip.compress(b"a\n" * 9)[:-9]),
            "train.en is damaged",
        ),
        (
            lambda corpus: append(corpus / "train.en", b"one more\n\n"),
            "train.en has 654 lines but .* has 652",
        ),
    ],
)
def test_text_that_cannot_be_used_is_refused(damage, message, corpus, capsys) -> None:
    damage(corpus)
    assert re.search(message, refusal(corpus, capsys))


def test_vocabulary_training_can_be_interrupted(tmp_path: Path, monkeypatch) -> None:
    done = threading.Event()

    def train(**_: object) -> None:
        os.kill(os.getpid(), signal.SIGINT)
        done.wait()

    monkeypatch.setattr(sentencepiece.SentencePieceTrainer, "train", train)
    # A run that an earlier test has trained in this process leaves its own handler.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            train_vocabulary(["a"], tmp_path / "vocabulary.model", size=300)
    finally:
        signal.signal(signal.SIGINT, before)
        done.set()
    assert not list(tmp_path.iterdir())


def test_two_languages_are_needed(corpus: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert "both en" in refusal(corpus, capsys, "--target-language", "en")
    with pytest.raises(SettingsError, match="both de"):
        parse(["--dataset", "translation", "--source-language", "de"])


def swap_vocabulary(corpus: Path) -> None:
    path = corpus / "tokens.en-de" / "vocabulary.model"
    other = path.read_bytes()
    main([str(corpus), *OPTIONS, "--vocabulary-size", "320"])
    path.write_bytes(other)


def change_a_letter(path: Path) -> None:
    path.write_bytes(path.read_bytes().replace(b"von k", b"von K", 1))


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (swap_vocabulary, "vocabulary.model is missing or does not match"),
        (lambda corpus: (corpus / "tokens.en-de" / "train.de.npy").unlink(), "train.de.npy is missing"),
        (
            lambda corpus: (corpus / "tokens.en-de" / "record.json").unlink(),
            "no prepared corpus.*pushreduce prepare-translation",
        ),
        (lambda corpus: (corpus / "tokens.en-de" / "record.json").write_text("{}"), "record.json is damaged"),
        (lambda corpus: change_a_letter(corpus / "train.de"), "train.de has changed since"),
        (lambda corpus: (corpus / "newstest2013.en").unlink(), "cannot find .*newstest2013.en"),
        (lambda corpus: write(corpus, "newstest2013", []), "are empty"),
        (
            lambda corpus: write(corpus, "newstest2013", [(b"a", b"b"), (b"a", b" ")]),
            "newstest2013.de, line 2, is empty",
        ),
        (
            lambda corpus: write(corpus, "newstest2013", [(b"\xff", b"b")]),
            "newstest2013.en, line 1, is not UTF-8",
        ),
    ],
)
def test_missing_or_mismatched_files_are_detected(damage, message, corpus: Path) -> None:
    open_it(corpus)
    damage(corpus)
    with pytest.raises(ValueError, match=message) as error:
        open_it(corpus)
    assert "\n" not in str(error.value)


def test_a_prepared_corpus_opens_without_its_training_text(corpus: Path) -> None:
    for text in corpus.glob("train.*"):
        text.unlink()
    assert len(open_it(corpus).train[0]) == 4 * (len(PAIRS) + 2)
