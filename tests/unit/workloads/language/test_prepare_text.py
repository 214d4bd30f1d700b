"""Tests that preparing text loses nothing, holds out whole documents and reports failures in one line."""

from __future__ import annotations

import io
import random
import re
import tracemalloc
from pathlib import Path

import numpy as np
import pytest

from experiments.harness.corpora import documentation_text
from pushreduce.cli import prepare_text
from pushreduce.settings.file import load_dataclass
from pushreduce.workloads.components.vocabulary import END, Vocabulary, train_vocabulary
from pushreduce.workloads.language import documents, preparation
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


def book(num_words: int, space: str = " ", seed: int = 0) -> str:
    rng = random.Random(seed)
    words = ["".join(rng.choices("abcd\u00e9\u6f22", k=rng.randint(1, 7))) for _ in range(200)]
    return "".join(
        word + rng.choice([space, space, space * 3, "."]) for word in rng.choices(words, k=num_words)
    )


def prepare_files(directory: Path, contents: list[str], *options: str) -> tuple[list[str], list[str]]:
    """Prepares one file per text, and returns the training and the validation documents."""
    for number, content in enumerate(contents):
        (directory / f"{number}.txt").write_text(content, encoding="utf-8")
    prepare_text.main(
        [str(directory), "--output", f"{directory}/tokens", "--vocabulary-size", "300", *options]
    )
    return read_tokens(directory / "tokens", "train"), read_tokens(directory / "tokens", "validation")


@pytest.mark.slow_except("lines", "no spaces")
@pytest.mark.parametrize("space", ["\n", " ", ""], ids=["lines", "one line", "no spaces"])
def test_the_end_of_one_long_file_is_held_out(space: str, tmp_path: Path, capsys) -> None:
    text = book(60_000, space) + "Z" * 500
    (train,), (validation,) = prepare_files(tmp_path, [text])
    assert train + validation == text
    assert 0 <= len(validation) - 0.01 * len(text) < 100
    assert validation.startswith(space)
    assert "its end is held out" in capsys.readouterr().err
    # The vocabulary has not seen the validation text, so it spells ZZ with two bytes.
    assert len(Vocabulary(tmp_path / "tokens" / "vocabulary.model").encode(["ZZ"])[0]) == 2


@pytest.mark.parametrize("note", ["A note.", "Another note.", "A third note.", "A fourth note."])
def test_a_book_is_trained_on_even_next_to_a_note_and_a_copy(note: str, tmp_path: Path) -> None:
    text = book(3000)
    train, validation = prepare_files(tmp_path, [text, note, text])
    starts, ends = ([each for each in split if each != note] for split in (train, validation))
    assert [start + end for start, end in zip(starts, ends, strict=True)] == [text, text]
    assert ends[0] == ends[1]
    assert len(ends[0]) < 0.02 * len(text)
    assert (train + validation).count(note) == 1


def test_a_large_validation_share_of_two_books_is_reported(tmp_path: Path, capsys) -> None:
    books = [book(3000, seed=seed) for seed in (0, 1)]
    train, validation = prepare_files(tmp_path, books)
    assert sorted(train + validation) == sorted(books)
    assert "% of the text is held out" in capsys.readouterr().err


@pytest.mark.parametrize("normalise", [False, True])
def test_streaming_writes_the_same_file_as_encoding_whole_documents(normalise, tmp_path, monkeypatch) -> None:
    texts = [book(300, " ", seed).replace(".", "\n  ") for seed in range(12)]
    train_vocabulary(texts, tmp_path / "vocabulary.model", size=400, normalise=normalise)
    vocabulary = Vocabulary(tmp_path / "vocabulary.model")
    paths = [tmp_path / f"{number}.txt" for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(text, "utf-8")
    files = []
    for part_characters in (10**6, 30):
        monkeypatch.setattr(documents, "_PART_CHARACTERS", part_characters)
        monkeypatch.setattr(preparation, "_ENCODE_CHARACTERS", part_characters // 3)
        monkeypatch.setattr(preparation, "_BATCH_CHARACTERS", 10 * part_characters)
        output = tmp_path / str(part_characters)
        preparation.prepare(Documents(paths), output, vocabulary=vocabulary.path, validation_share=0.01)
        files.append((output / "train-00000.npy").read_bytes())
    whole = [np.append(tokens, END).astype(np.uint16) for tokens in vocabulary.encode(texts)]
    held_out = np.load(output / "validation-00000.npy")
    np.save(
        expected := io.BytesIO(),
        np.concatenate([each for each in whole if not np.array_equal(each, held_out)]),
    )
    assert files == [expected.getvalue()] * 2


@pytest.mark.slow_except("-None")
@pytest.mark.parametrize(("space", "separator"), [("\n", None), (" ", "---"), ("", None)])
def test_memory_does_not_grow_with_a_file(space: str, separator, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(documents, "_PART_CHARACTERS", 2000)
    monkeypatch.setattr(preparation, "_BATCH_CHARACTERS", 4000)
    monkeypatch.setattr(preparation, "VOCABULARY_CHARACTERS", 10_000)
    peaks = []
    for repeats in (2, 16):
        path = tmp_path / f"{repeats}.txt"
        path.write_text(book(3000, space) * repeats, encoding="utf-8")
        tracemalloc.start()
        try:
            preparation.prepare(
                Documents([path], separator), path.with_suffix(""), vocabulary=300, validation_share=0.01
            )
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert peaks[1] - peaks[0] < path.stat().st_size / 4


def test_a_text_that_changes_between_the_passes_is_refused(tmp_path: Path) -> None:
    class Growing(Documents):
        def in_parts(self):
            yield from super().in_parts()
            with open(self.files[0], "a") as file:
                file.write("more")

    train_vocabulary(DOCUMENTS, tmp_path / "vocabulary.model", size=300)
    (tmp_path / "book.txt").write_text("one two three")
    with pytest.raises(ValueError, match="the text changed"):
        preparation.prepare(
            Growing([tmp_path / "book.txt"]),
            tmp_path / "tokens",
            vocabulary=tmp_path / "vocabulary.model",
            validation_share=0.2,
        )
    assert sorted(path.name for path in tmp_path.iterdir()) == ["book.txt", "vocabulary.model"]


def test_every_skipped_file_is_named(texts: Path, tmp_path: Path, capsys) -> None:
    for name in ("a.pdf", "b\n.docx", "empty.txt"):
        (texts / name).touch()
    prepare_text.main(f"{texts} --output {tmp_path}/tokens --vocabulary-size 300".split())
    lines = capsys.readouterr().err.splitlines()
    assert [line.split(": ")[0] for line in lines] == [
        f"skipped {texts}/{name}" for name in ("a.pdf", "b\\n.docx", "empty.txt")
    ]


def test_the_tokens_of_an_earlier_call_are_no_unused_data(texts: Path) -> None:
    prepare_text.main(f"{texts} --output {texts}/tokens --vocabulary-size 300".split())
    assert Documents([texts], None).unused_data() == []


def test_too_little_text_is_reported_with_the_largest_skipped_file(tmp_path: Path, capsys) -> None:
    for name, content in {"a.txt": "A short note.", "b.png": "", "c.html": book(100)}.items():
        (tmp_path / name).write_text(content, encoding="utf-8")
    command = [str(tmp_path), "--output", str(tmp_path / "tokens")]
    with pytest.raises(SystemExit, match="2"):
        prepare_text.main(command)
    assert re.fullmatch(r".*c\.html would not be used .* --allow-unused-data\n", capsys.readouterr().err)
    with pytest.raises(SystemExit, match="2"):
        prepare_text.main([*command, "--allow-unused-data"])
    assert re.fullmatch(r".*use more text.*c\.html is skipped: its suffix.*\n", capsys.readouterr().err)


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
        (lambda _: None, "texts/0/0.txt --separator x --validation-share 0.999", "too short to hold"),
        (
            lambda texts: (texts / "1" / "9.txt").write_bytes(b"a\n\xe9"),
            "texts",
            "9.txt, line 2, is not UTF-8",
        ),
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


def test_the_remedy_for_a_small_text_works(tmp_path: Path, capsys) -> None:
    (tmp_path / "text.txt").write_text("\n".join(DOCUMENTS), encoding="utf-8")
    options = [str(tmp_path / "text.txt"), "--output", str(tmp_path / "tokens")]
    with pytest.raises(SystemExit, match="2"):
        prepare_text.main(options)
    error = capsys.readouterr().err
    assert ".cc" not in error
    options += re.findall(r"(--vocabulary-size) (\d+) or less", error)[0]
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
    assert f"- numpy {np.__version__}" in (output / "README.md").read_text()
