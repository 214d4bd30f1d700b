"""Tests that the same documents are read from every format, compression and encoding, or that the cause is named."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import os
import sys
from compression import zstd
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest

from pushreduce.workloads.language import columns, documents
from pushreduce.workloads.language.documents import Documents

TEXTS = ['One, "two";\n\nthr\u00e9e \U0001f600\u2028\n', "\tfour\\ " * 30, "null"]
ROWS = [{"id": -1.5e10, "text": text, "ok": True} for text in TEXTS]
JSON_LINES = "".join(json.dumps(row) + "\n" for row in ROWS)


def as_csv(delimiter: str, title: str = "") -> str:
    file = io.StringIO()
    rows = [["id", " Text"], *enumerate(TEXTS), ["", ""]]
    csv.writer(file, delimiter=delimiter, lineterminator="\n").writerows(rows)
    return title + file.getvalue()


def as_parquet(**table: list) -> bytes:
    pyarrow.parquet.write_table(pyarrow.table(table), file := io.BytesIO(), row_group_size=2)
    return file.getvalue()


def as_arrow(new_writer, **columns: list) -> bytes:
    table = pyarrow.table(columns)
    with new_writer(file := io.BytesIO(), table.schema) as writer:
        writer.write_table(table, max_chunksize=2)
    return file.getvalue()


def read(path: Path, content: bytes, **options) -> list[str]:
    path.write_bytes(content)
    return list(Documents([path], **options))


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.txt", "---\n".join([TEXTS[0], TEXTS[1] + "\n", TEXTS[2]])),
        ("a.jsonl", JSON_LINES),
        ("a.NDJSON", JSON_LINES.replace("\n", "\n\n\ufeff")),
        ("a.json", JSON_LINES),
        ("a.json", json.dumps(ROWS, indent=2, ensure_ascii=False)),
        ("part-00000", JSON_LINES),
        ("a.csv", as_csv(",")),
        ("a.csv", as_csv(";", "sep=;\nMy texts;\n\n")),
        ("a.tsv", as_csv("\t")),
    ],
    ids=lambda value: value[:10],
)
def test_every_way_of_saving_gives_the_same_documents(name: str, text: str, tmp_path: Path) -> None:
    expected = [TEXTS[0], TEXTS[1] + ("\n" if name == "a.txt" else ""), TEXTS[2]]
    for suffix, content in (
        ("", text.encode()),
        ("", text.replace("\n", "\r\n").encode("utf-8-sig")),
        ("", text.replace("\n", "\r").encode()),
        ("", f"\ufeff{text}".encode("utf-16-be")),
        ("", text.encode("utf-32")),
        ("", text.encode("utf-16-le")),
        (".GZ", gzip.compress(text.replace("\n", "\r\n").encode("utf-16"))),
        (".gz", text.encode()),
        (".bz2", bz2.compress(text.encode())),
        (".xz", lzma.compress(text.encode())),
        (".zst", zstd.compress(text.encode())),
        (
            ".xz",
            lzma.compress(text[:9].encode()) + bytes(70_000) + lzma.compress(text[9:].encode()) + bytes(4),
        ),
        (".bz2", bz2.compress(b"") + bz2.compress(text[:9].encode()) + bz2.compress(text[9:].encode())),
        (".zst", b"\x50\x2a\x4d\x18\4\0\0\0size" + zstd.compress(text.encode())),  # as pzstd writes it
    ):
        assert read(tmp_path / f"{name}{suffix}", content, separator="---") == expected


@pytest.mark.parametrize("text", [JSON_LINES, json.dumps(ROWS, indent=1)], ids=["lines", "array"])
def test_json_may_be_cut_anywhere_between_reads(text: str, tmp_path: Path, monkeypatch) -> None:
    for size in range(1, 90):
        monkeypatch.setattr(columns, "_READ_CHARACTERS", size)
        assert read(tmp_path / "a.json", text.encode()) == TEXTS


def test_a_piece_of_a_long_line_is_not_a_separator(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(documents, "_PART_CHARACTERS", 5)
    text = "abcde---\n---  fgh\n"
    assert read(tmp_path / "a.txt", f"{text}---\n      i".encode(), separator="---") == [text, "      i"]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.parquet", as_parquet(text=[1, 2, 3], body=TEXTS)),
        ("a.parquet.gzip", as_parquet(body=[text.encode() for text in TEXTS])),
        ("a.txt", JSON_LINES.replace('"text"', '"body"').encode()),
        ("a.arrow", as_arrow(pyarrow.ipc.new_stream, text=[1, 2, 3], body=TEXTS)),
        ("a.arrow", as_arrow(pyarrow.ipc.new_file, body=TEXTS)),
    ],
    ids=["parquet", "binary parquet", "json named txt", "arrow stream", "arrow file"],
)
def test_the_column_can_be_chosen(name: str, content: bytes, tmp_path: Path) -> None:
    assert read(tmp_path / name, content, column="body") == TEXTS


def test_the_first_of_two_columns_with_one_name_is_read(tmp_path: Path) -> None:
    table = pyarrow.table([["first"], ["second"]], names=["text", "text"])
    pyarrow.parquet.write_table(table, tmp_path / "a.parquet")
    with pyarrow.ipc.new_stream(str(tmp_path / "a.arrow"), table.schema) as writer:
        writer.write_table(table)
    assert list(Documents([tmp_path / "a.parquet", tmp_path / "a.arrow"])) == ["first", "first"]


def test_doubtful_content_is_reported(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"text": null}\n{"text": " "}\n{"text": "cut \\ud83d"}\n')
    (tmp_path / "b.txt").write_text(JSON_LINES)
    found = Documents([tmp_path])
    assert list(found) == ["cut \ufffd", JSON_LINES]
    of_table, of_text = found.warnings.values()
    assert of_table == "rows without text: 2, invalid characters replaced with U+FFFD: 1"
    assert "looks like JSON" in of_text


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        (
            "a.jsonl",
            b'{"text": "a"}\n{"body": "b"}',
            r"line 2, has no column 'text' \(it has 'body'\).*--column",
        ),
        ("a.jsonl", b'{"text": "a"}\n\n{"text": "b\n{"text": "c"}', "line 3, is not valid JSON"),
        ("a.jsonl", b'{"text": ["a"]}', "line 1, has a value of type list"),
        ("a.json", b'[{"text": "a"}', "is not valid JSON"),
        ("a.json", b'{"text": ' + b"[" * 100_000, "nested too deeply"),
        ("a.json", b'["a"]', "is not a JSON object"),
        ("a.csv", b"id,body\n1,a", r"no column 'text' \(it has 'id', 'body'\)"),
        ("a.csv", b"first\ntext\nlast", "header 'text' in line 2"),
        ("a.csv", b"id,text\n1,a\n2,b, c", "line 3, has 3 cells but the header has 2"),
        ("a.csv", b'id,text\n1,"a\n2,b', "line 2, is not valid CSV"),
        ("a.parquet", as_parquet(body=TEXTS), "no column 'text'"),
        ("a.parquet", as_parquet(text=TEXTS)[:-20], "cannot be read as Parquet"),
        ("a.arrow", as_arrow(pyarrow.ipc.new_stream, text=TEXTS)[:-20], "cannot be read as Arrow"),
        ("a.arrow", as_arrow(pyarrow.ipc.new_file, text=TEXTS)[:-20], "cannot be read as Arrow"),
        ("a.txt", "one\ntw\u00f6".encode("cp1252"), "line 2, is not UTF-8"),
        ("a.txt", "中文 and more".encode("utf-16-le"), "UTF-16 without a byte-order mark"),
        ("a.txt.gz", gzip.compress(b"one two")[:-5], "is damaged"),
        ("a.txt.xz", lzma.compress(b"one two")[:-5], "is damaged"),
        *(
            (
                f"a.txt.{suffix}",
                module.compress(b"one") + b"a damaged header" + module.compress(b"two"),
                "is damaged",
            )
            for suffix, module in {"gz": gzip, "bz2": bz2, "xz": lzma, "zst": zstd}.items()
        ),
        ("a.jsonl.zst", b"\x28\xb5\x2f\xfd", "is damaged"),
        ("a.txt.gz", gzip.compress(b"")[:10] + b"\xff" * 20, "is damaged"),
        ("a.docx", b"PK\x03\x04", "office document"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_what_cannot_be_read_is_explained(name: str, content: bytes, message: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=rf"\A[^\n]*{name}.*{message}[^\n]*\Z"):
        read(tmp_path / name, content)


def test_parquet_without_pyarrow_names_the_package(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "a.parquet").write_bytes(as_parquet(text=TEXTS))
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    for path in (tmp_path, tmp_path / "a.parquet"):
        with pytest.raises(ValueError, match=r"pyarrow is not installed.*\[parquet\]"):
            list(Documents([path]))


def test_a_pipe_is_refused(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ValueError, match="is read several times"):
        Documents([tmp_path / "pipe"])


@pytest.mark.parametrize(
    ("used", "skipped"),
    [
        ("A.TXT b.md c.txt.gz d.txt e/f.jsonl", "._A.TXT .DS_Store d.txt.gz g.html h.json i.zip"),
        ("README.txt a.txt", "LICENSE.md"),
        ("README.md a.md", ""),
        ("data/a.jsonl", "LICENSE.txt README.md"),
    ],
)
def test_every_file_in_a_directory_is_read_or_reported(used: str, skipped: str, tmp_path: Path) -> None:
    for name in [*used.split(), *skipped.split(), "__MACOSX/a.txt"]:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(json.dumps({"text": name}) if name.endswith(".jsonl") else name)
    (tmp_path / "link").symlink_to(tmp_path / "__MACOSX")
    found = Documents([tmp_path])
    assert list(found) == used.split()
    assert {path.name for path in found.skipped} == {*skipped.split(), "__MACOSX", "link"}


@pytest.mark.parametrize(
    ("suffix", "intact", "damaged"),
    [(".tsv", "id\ttext\n1\tA\n", 'id\ttext\n1\t"A\n2\tB"\n'), (".jsonl", '{"text": "A"}', '{"text": "A')],
)
def test_a_damaged_part_of_the_data_is_refused(
    suffix: str, intact: str, damaged: str, tmp_path: Path
) -> None:
    (tmp_path / "settings.json").write_text("{ // This is not data.")
    (tmp_path / f"a{suffix}").write_text(intact)
    assert list(Documents([tmp_path])) == ["A"]
    (tmp_path / f"b{suffix}").write_text(damaged)
    with pytest.raises(ValueError, match=f"b{suffix}, line"):
        Documents([tmp_path])


def test_a_directory_without_usable_files_gives_the_reason(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"no \*\.txt, .* files in"):
        Documents([tmp_path])
    (tmp_path / "a.png").touch()
    (tmp_path / "b.jsonl").write_text('{"body": "a"}')
    with pytest.raises(ValueError, match=r"b\.jsonl is skipped: .*it has 'body'.*--column"):
        Documents([tmp_path])


@pytest.mark.parametrize(
    ("name", "cause"), [("train.jsonl", "'body'.*--column"), ("train.jsonl.7z", "unpack it")]
)
def test_a_readme_does_not_stand_in_for_data_that_cannot_be_read(
    name: str, cause: str, tmp_path: Path
) -> None:
    (tmp_path / "README.md").write_text("This data set has many documents.\n" * 100)
    (tmp_path / "info.json").write_text('{"rows": 3}')
    (tmp_path / name).write_text(JSON_LINES.replace('"text"', '"body"'))
    with pytest.raises(ValueError, match=f"{name} is skipped: .*{cause}"):
        Documents([tmp_path])
