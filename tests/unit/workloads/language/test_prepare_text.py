"""Tests that preparing text loses nothing, holds out whole documents and reports failures in one line."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

from experiments.corpora import documentation_text
from pushreduce.cli import prepare_text
from pushreduce.settings.file import load_dataclass
from pushreduce.workloads.components.vocabulary import END, Vocabulary, train_vocabulary
from pushreduce.workloads.language import preparation
from pushreduce.workloads.language.preparation import Documents
from pushreduce.workloads.language.record import TextRecord

DOCUMENTS = [
    f"Document {number}:\n\n    indented\tand {word}\n" * 3
    for number in range(20)
    for word in ("new", "n\u00e9w")
]


@pytest.fixture
def texts(tmp_path: Path) -> Path:
    """Writes one file per document into two directories, with one document duplicated."""
    for number, document in enumerate([*DOCUMENTS, DOCUMENTS[7]]):
        path = tmp_path / "texts" / str(number % 2) / f"{number}.txt"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(document, encoding="utf-8")
    return tmp_path / "texts"


def read_tokens(directory: Path, split: str) -> list[str]:
    """Decodes the documents of a split from its tokens."""
    tokens = np.concatenate([np.load(path) for path in sorted(directory.glob(f"{split}-*.npy"))])
    assert tokens.dtype == np.uint16
    assert tokens[-1] == END
    return Vocabulary(directory / "vocabulary.model").decode(
        np.split(tokens, np.flatnonzero(tokens == END) + 1)[:-1]
    )


def test_every_document_is_recovered_from_exactly_one_split(
    texts: Path, tmp_path: Path, monkeypatch, capsys
) -> None:
    monkeypatch.setattr(preparation, "SHARD_TOKENS", 400)
    monkeypatch.setattr(preparation, "_BATCH_CHARACTERS", 500)
    monkeypatch.setattr(preparation, "VOCABULARY_CHARACTERS", 1500)
    output = tmp_path / "new" / "tokens"
    prepare_text.main(f"{texts} --output {output} --vocabulary-size 300 --validation-share 0.2".split())
    train, validation = (read_tokens(output, split) for split in ("train", "validation"))
    assert sorted(train + validation) == sorted([*DOCUMENTS, DOCUMENTS[7]])
    assert set(train).isdisjoint(validation)
    assert sum(map(len, validation)) >= 0.2 * sum(map(len, train + validation))
    assert len(list(output.glob("train-*.npy"))) > 1
    record = load_dataclass(TextRecord, output / "text.yaml", kind="record")
    assert (record.train.documents, record.train.characters) == (len(train), sum(map(len, train)))
    assert f"{record.validation.tokens:,} tokens" in capsys.readouterr().out

    again = tmp_path / "again"
    prepare_text.main(f"{texts} --output {again} --vocabulary {output}/vocabulary.model".split())
    assert (
        load_dataclass(TextRecord, again / "text.yaml", kind="record").vocabulary_digest
        == record.vocabulary_digest
    )


def test_separator_lines_split_a_file_into_documents(tmp_path: Path) -> None:
    path = tmp_path / "all.txt"
    path.write_text("one\ntwo\n---\n\n---\nthree", encoding="utf-8")
    assert list(Documents([path], "---")) == ["one\ntwo\n", "three"]
    assert list(Documents([path], " ")) == ["one\ntwo\n---\n", "---\nthree"]


def test_a_vocabulary_is_learnt_from_long_lines_too(tmp_path: Path) -> None:
    train_vocabulary(["sea hill " * 1000], tmp_path / "vocabulary.model", size=274)
    assert len(Vocabulary(tmp_path / "vocabulary.model").encode(["hill"])[0]) == 1


@pytest.mark.parametrize(
    ("damage", "options", "message"),
    [
        (lambda _: None, "", "there is no text"),
        (lambda _: None, "texts/none", "texts/none does not exist"),
        (lambda _: None, "texts --output texts", "texts exists"),
        (lambda _: None, "texts --vocabulary-size 9000", "cannot train a vocabulary of 9000"),
        (lambda _: None, "texts --vocabulary texts/0/0.txt", "0.txt is not a SentencePiece vocabulary"),
        (lambda _: None, "texts/0/0.txt --vocabulary-size 300", "too few documents"),
        (lambda texts: (texts / "1" / "9.txt").write_bytes(b"\xff\xfe"), "texts", "9.txt is not UTF-8 text"),
    ],
)
def test_a_failure_gives_a_one_line_error_and_leaves_no_files(
    texts: Path, tmp_path: Path, monkeypatch, capsys, damage, options: str, message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    damage(texts)
    with pytest.raises(SystemExit, match="2"):
        prepare_text.main(options.split())
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 1
    assert not [*tmp_path.glob("data/*"), *tmp_path.glob("data/.*")]


def test_the_remedies_for_a_small_text_work(tmp_path: Path, capsys) -> None:
    (tmp_path / "text.txt").write_text("\n".join(document.replace("\n\n", "\n") for document in DOCUMENTS))
    options = [str(tmp_path / "text.txt"), "--output", str(tmp_path / "tokens")]
    for remedy in ("(--separator) '( )'", r"(--vocabulary-size) (\d+) or less"):
        with pytest.raises(SystemExit, match="2"):
            prepare_text.main(options)
        error = capsys.readouterr().err
        assert ".cc" not in error
        options += re.findall(remedy, error)[0]
    prepare_text.main(options)
    assert "validation: 1 document, " in capsys.readouterr().out


@pytest.mark.parametrize(
    ("line", "size", "expected"),
    [
        ("ab", 300, "the minimum is 300: use more text"),
        ("abcdef", 262, "give --vocabulary-size 266 or more"),
        ("", 300, "every line of the text is empty"),
    ],
)
def test_a_vocabulary_that_cannot_be_learnt_is_explained(
    line: str, size: int, expected: str, tmp_path: Path
) -> None:
    with pytest.raises(ValueError, match=expected):
        train_vocabulary([line], tmp_path / "vocabulary.model", size=size, normalise=False)


def test_documentation_is_read_and_not_run(tmp_path: Path, monkeypatch) -> None:
    package, output = tmp_path / "some_package", tmp_path / "output"
    (package / "inner").mkdir(parents=True)
    output.mkdir()
    (package / "__init__.py").write_text('"""The package."""\nraise RuntimeError\n')
    (package / "inner" / "module.py").write_text(
        'def f():\n    """What f does.\n\n    In full."""\n'
        'class C:\n    """The package."""\n'
        'add_docstr(g, r"""g(x) -> y\n\n    What g does.""".format(**common))\n'
    )
    (package / "newer.py").write_text("def f[: ...")
    monkeypatch.syspath_prepend(tmp_path)
    num_characters, num_unread = documentation_text.write_documentation(output, {"some_package": "numpy"})
    texts = {path.name: path.read_text() for path in output.glob("*.txt")}
    assert texts == {
        "some_package.txt": "The package.\n",
        "some_package.inner.module.txt": "What f does.\n\nIn full.\n\ng(x) -> y\n\nWhat g does.\n",
    }
    assert (num_characters, num_unread) == (sum(map(len, texts.values())), 1)
    assert "- numpy 2" in (output / "README.md").read_text()
