"""The forms in which people have their data, its splits, and the cache of its tokens."""

import csv
import json
import shutil
from pathlib import Path
from unittest.mock import Mock, call

import datasets
import pytest
from tiny_pretrained import END, chat, save_chats, save_model, save_rows
from transformers import AutoTokenizer

from pushreduce.workloads.fine_tuning import chat_examples, sources
from pushreduce.workloads.fine_tuning.chats import read_chats
from pushreduce.workloads.fine_tuning.examples import Totals, read_examples
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings

PAIRS = [(f"Question {n}?", "Count, in tens.", f"00{n}\n\nred, green, blue") for n in range(30)]
CLEAN = [chat(f"{question}\n\n{context}", answer) for question, context, answer in PAIRS]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("llama"))


@pytest.fixture
def read(folder):
    return lambda path, **settings: read_examples(
        Path(path), FineTuningSettings(**settings), AutoTokenizer.from_pretrained(folder)
    )


@pytest.fixture
def learnt(folder):
    decode = AutoTokenizer.from_pretrained(folder).decode
    return lambda sequences: [
        decode(tokens[is_target]).removesuffix(END) for tokens, is_target in sequences.examples
    ]


def save(path, rows):
    if path.suffix == ".jsonl":
        save_rows(path, rows)
    elif path.suffix == ".parquet":
        datasets.Dataset.from_list(rows).to_parquet(path)
    elif path.suffix == ".csv":  # As a German spreadsheet saves it. pandas would print lists in the same way.
        with path.open("w", encoding="utf-8-sig", newline="") as file:
            writer = csv.DictWriter(file, rows[0], delimiter=";" if len(rows[0]) > 1 else ",")
            writer.writeheader()
            writer.writerows(rows)
    else:
        datasets.Dataset.from_list(rows).save_to_disk(path)
    return path


@pytest.mark.slow_except("*.jsonl", "names0-*", "names3-*")
@pytest.mark.parametrize("suffix", [".jsonl", ".csv", ".parquet", ""])
@pytest.mark.parametrize(
    ("names", "options"),
    [
        (("Instruction", "context", "response"), {}),
        (("question", "context", "answer"), {}),
        (("a", "b", "chosen"), {"prompt_column": ("a", "B"), "response_column": "chosen"}),
        (("messages",), {}),
        (("dialogue",), {"messages_column": "dialogue"}),
    ],
)
def test_all_forms_in_all_formats_give_the_same_sequences(names, options, suffix, read, tmp_path):
    cells = PAIRS if len(names) > 1 else [[each["messages"]] for each in CLEAN]
    found = read(
        save(tmp_path / f"data{suffix}", [dict(zip(names, each, strict=True)) for each in cells]), **options
    )
    expected = read(save_rows(tmp_path / "clean.jsonl", CLEAN))
    assert (found.totals, found.warnings) == (expected.totals, expected.warnings)


@pytest.mark.parametrize(
    "names",
    [
        ("train.jsonl", "valid.jsonl", "test.jsonl"),
        ("unit_test-train-00000-of-00001.parquet", "dev/0.parquet", "test/0.parquet"),
        ("chats.csv", "Eval.csv", "chats_test.csv"),
    ],
)
def test_splits_are_recognised_by_their_names(names, read, learnt, tmp_path):
    for name, word in zip(names, ("train", "validation", "test"), strict=True):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        save(tmp_path / name, [chat(f"{word} {n}", word) for n in range(5)])
    found = read(tmp_path)
    assert (learnt(found.train), learnt(found.validation)) == (["train"] * 5, ["validation"] * 5)
    assert f"{tmp_path / names[2]} is named as a test split, and not trained on" in found.warnings
    assert learnt(read(tmp_path, validation_data=str(tmp_path / names[2])).validation) == ["test"] * 5
    (tmp_path / names[1]).unlink()
    found = read(tmp_path)
    assert (learnt(found.train), learnt(found.validation)) == (["train"] * 4, ["train"])
    (tmp_path / names[0]).unlink()
    with pytest.raises(ValueError, match="has only validation and test files"):
        read(tmp_path)


def test_a_file_beside_named_splits_is_not_trained_on(read, learnt, tmp_path):
    for name in ("all", "train"):
        save(tmp_path / f"{name}.jsonl", [chat("Q", name)])
    assert len(read(tmp_path).train) == 1  # The other is held out.
    save(tmp_path / "valid.jsonl", [chat("Q", "valid")])
    assert learnt((found := read(tmp_path)).train) == ["train"]
    assert "all.jsonl is in none of the named splits" in found.warnings[0]


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("more.zip", "PK", "is an archive"),
        ("more.jsonl.7z", "?", "is an archive"),
        ("train2.jsonl", '{"src": "Q", "tgt": "A"}', "cannot be read like train.jsonl"),
        ("more.jsonl", '{"prompt": "Q", "response": "A"}', "none of the named splits"),
        ("book.txt", "words " * 1000, "more text than chats"),
        ("book.pdf", "words " * 1000, "more text than chats"),
        ("linked", None, "is a link"),
    ],
    ids=lambda value: str(value)[:14],
)
def test_data_that_would_be_left_out_is_told_from_other_files(name, content, cause, read, tmp_path):
    (folder := tmp_path / "data").mkdir()
    for split in ("train", "valid", "all"):
        save(folder / f"{split}.jsonl", [chat("Q", split)])
    for harmless in ("README.md", ".DS_Store", "train.zip", "test.zip", "prepare.py"):
        (folder / harmless).write_text("words " * 1000)
    (folder / "info.json").write_text('{"version": 1}')
    (folder / "sample_submission.jsonl").write_text('{"id": 1}')
    shutil.move(shutil.make_archive(tmp_path / "archive", "zip", folder), folder)
    assert read(folder).unused_data == []
    if content is None:
        (folder / name).symlink_to(tmp_path / "elsewhere")
    else:
        (folder / name).write_text(content)
    (line,) = read(folder).unused_data
    assert cause in line


@pytest.mark.parametrize("name", ["report.pdf", "page.html", "blood test.docx", "part-0001"])
def test_documents_that_are_not_read_count_as_unused_data(name, read, tmp_path):
    (folder := tmp_path / "data").mkdir()
    for harmless in ("notes.txt", "notes.pdf", "LICENSE", ".gitattributes", "crawl.py", "figure.png"):
        (folder / harmless).write_text("Some words.\n" * 200)
    assert read(folder).unused_data == []
    (folder / name).write_text("More words.")
    (line,) = read(folder).unused_data
    assert f"{name} has a format that is not read" in line


@pytest.mark.parametrize("are_chats", [False, True])
def test_weights_and_tokens_beside_the_data_are_no_unused_data(are_chats, read, tmp_path):
    (folder := tmp_path / "data").mkdir()
    rows = [{"prompt": "Q", "response": text} if are_chats else {"text": text} for _, _, text in PAIRS]
    save(folder / "rows.jsonl", rows)
    for name in ("model.safetensors", "tokenizer.model", "tokens.npy", "nohup.out"):
        (folder / name).write_bytes(bytes(10_000))
    assert read(folder).unused_data == []


def test_the_text_is_measured_once_however_many_tables_lie_beside_it(tmp_path, monkeypatch):
    for number in range(20):
        (tmp_path / f"{number}.txt").write_text("Some words.")
        (tmp_path / f"{number}.json").write_text('{"year": 1900}')
    splits = sources.Splits(sorted(tmp_path.glob("*.txt")), [], [], [])
    monkeypatch.setattr(sources, "bytes_of", bytes_of := Mock(wraps=sources.bytes_of))
    assert not list(sources.unused_data(sources.open_source(tmp_path, ""), splits, None, are_chats=False))
    assert bytes_of.call_args_list.count(call(splits.train)) == 1


def test_a_table_counts_as_unused_data_if_it_is_larger_than_the_text(read, tmp_path):
    (folder := tmp_path / "data").mkdir()
    (folder / "notes.txt").write_text("Some words.\n" * 200)
    for num_rows in (1, 1000):
        save(folder / "pages.jsonl", [{"body": "More words."}] * num_rows)
        assert len(read(folder).unused_data) == (num_rows > 1)


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("a.jsonl", '```json\n{"prompt": "Q", "response": "A"}\n```\n', "Markdown code block"),
        ("a.csv", "```csv\nprompt,response\nQ,A\n```\n", "Markdown code block"),
        ("a.csv", "```\ntext\nwords\n```\n", "Markdown code block"),
        ("a.csv", "My notes\n\ntext\nwords\n", "header 'text' in line 3"),
    ],
)
def test_lines_around_a_table_are_named_as_the_cause(name, content, cause, read, tmp_path):
    (tmp_path / name).write_text(content)
    with pytest.raises(ValueError, match=cause):
        read(tmp_path / name)


def test_text_has_splits_too_but_notes_about_tests_are_not_one(read, learnt, tmp_path):
    for name in ("training_log.md", "test plan.md", "wiki.valid.txt", "test.txt"):
        (tmp_path / name).write_text(f" {name}")
    found = read(tmp_path)
    assert (learnt(found.train), learnt(found.validation)) == (
        [f" test plan.md{END} training_log.md"],
        [" wiki.valid.txt"],
    )


@pytest.mark.parametrize("is_text", [False, True])
def test_a_data_set_is_loaded_from_the_hub_by_its_name(is_text, read, learnt, tmp_path, monkeypatch):
    def load_dataset(name, subset):
        assert (name, subset) == ("owner/name", "main")
        return datasets.load_from_disk(tmp_path / "hub")

    splits = {
        each: datasets.Dataset.from_list([{"text": f" {each}"} if is_text else chat("Q", f" {each}")])
        for each in ("train_sft", "train_gen", "validation", "test")
    }
    datasets.DatasetDict(splits).save_to_disk(tmp_path / "hub")
    monkeypatch.setattr("datasets.load_dataset", load_dataset)
    found = read("owner/name:main@train_sft")
    assert (learnt(found.train), learnt(found.validation)) == ([" train_sft"], [" validation"])
    with pytest.raises(ValueError, match="name one, as in owner/name@train_sft"):
        read("owner/name:main")
    with pytest.raises(ValueError, match=r"owner/chats\.jsonl does not exist"):
        read("owner/chats.jsonl")


@pytest.mark.parametrize("other", ["README.md", "notes.txt"])
def test_saved_text_is_read_beside_other_text_and_without_its_metadata(other, read, learnt, tmp_path):
    saved = save(tmp_path / "data", [{"text": "saved words " * 50}] * 5 + [{"text": "end " * 100}])
    (saved / other).write_text("other words " * 50)
    found = read(saved)
    text = "".join(learnt(found.train) + learnt(found.validation))
    assert ("saved" in text, "other" in text, found.warnings) == (True, other == "notes.txt", [])


@pytest.mark.parametrize("suffix", [".jsonl", ".csv"])
def test_bad_examples_are_left_out_and_unused_fields_are_named(suffix, read, learnt, tmp_path):
    rows = [chat(f"Q{n}", "good" if n % 2 else "bad") | {"label": bool(n % 2), "id": n} for n in range(10)]
    rows[1]["messages"][1]["score"] = 3
    found = read(save(tmp_path / f"a{suffix}", rows))
    assert learnt(found.train) + learnt(found.validation) == ["good"] * 5
    assert found.warnings[1:] == [
        "chats that are not used, because they are labelled false: 5",
        "these fields of the data are not used: 'id' and 'score'",
    ]


@pytest.mark.parametrize(
    ("row", "message"),
    [
        (chat("Q", "A", "Q") | {"chosen": "A", "rejected": "B"}, "holds preferences .*TRL.*distribute"),
        ({"prompt": "Q", "chosen": "A", "rejected": "B"}, "holds preferences"),
        (chat("<image>Q", "A") | {"images": ["0.png"]}, "holds images"),
        ({"text": "A cat.", "image": "0.png"}, "holds images"),
        (chat([{"type": "image"}, {"type": "text", "text": "Q"}], "A"), "a part of type 'image'"),
        ({"problem": "Q", "solution": "A", "answer": 1}, "name the one to learn with --response-column"),
    ],
)
def test_data_of_another_kind_is_refused(row, message, read, tmp_path):
    with pytest.raises(ValueError, match=f"line 1, .*{message}"):
        read(save_rows(tmp_path / "a.jsonl", [row] * 2))


def test_tables_among_notes_do_not_replace_them(read, tmp_path):
    (tmp_path / "notes.md").write_text(" ".join(map(str, range(500))))
    expected = read(tmp_path).totals
    save(tmp_path / "faq.csv", [{"question": "Q", "answer": n} for n in range(3)])
    save(tmp_path / "sums.csv", [{"problem": "Q", "answer": 1, "solution": "A"}])
    (tmp_path / "package.json").write_text('{"image": "a.png"}')
    assert read(tmp_path).totals == expected
    save_chats(tmp_path / "chats.jsonl")
    (tmp_path / "other.parquet").write_text("damaged")
    (tmp_path / "faq.csv").unlink()
    assert read(tmp_path).totals == read(tmp_path / "chats.jsonl").totals


def test_cells_that_are_empty_or_hold_messages(read, learnt, tmp_path):
    def all_learnt(name, rows):
        found = read(save(tmp_path / name, rows))
        return sorted(learnt(found.train) + learnt(found.validation)), found.warnings[1:]

    rows = [{"instruction": "Q", "input": float("nan"), "output": each, "label": 0} for each in ("", "A")]
    assert next(read_chats(save(tmp_path / "a.jsonl", rows))).messages[0]["content"] == "Q"
    assert all_learnt("a.jsonl", rows) == (
        ["", "A"],
        [
            "chats with an empty response, which teaches the model to say nothing: 1",
            "these fields of the data are not used: 'label'",
        ],
    )
    with pytest.raises(ValueError, match="content is not text"):
        all_learnt("a.jsonl", [rows[0] | {"output": float("nan")}])
    question, answer = chat("Q", "A")["messages"]
    rows = [{"prompt": [question], "completion": each} for each in ([answer], '[{"a": 1}]')]
    assert all_learnt("a.csv", rows) == (["A", '[{"a": 1}]'], [])
    silence = {"role": "assistant", "content": "", "weight": 0}
    rows = [{"messages": [question, silence, *chat("Q", each)["messages"]]} for each in "AB"]
    assert all_learnt("a.jsonl", rows) == (["A", "B"], [])


def test_saved_data_and_other_text_are_read_together(read, tmp_path):
    rows = [{"text": f"Row {n}"} for n in range(50)]
    for name, saved in (("first", "saved"), ("second", "saved.jsonl")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "notes.md").write_text(" ".join(map(str, range(500))))
        save(tmp_path / name / saved, rows)
    found = read(tmp_path / "first")
    assert (found.totals, found.warnings) == (read(tmp_path / "second").totals, [])


def test_what_map_leaves_beside_saved_data_is_not_read(read, tmp_path):
    expected = read(path := save(tmp_path / "saved", CLEAN)).totals
    datasets.load_from_disk(path).map(lambda row: {"n": 1})
    assert list(path.glob("cache-*"))
    assert read(path).totals == expected


def test_a_misspelt_column_is_named(read, tmp_path):
    path = save(tmp_path / "a.csv", [{"de": "Ja", "en": "Yes", "text": "Ja"}])
    with pytest.raises(ValueError, match=r"no column 'english' \(it has 'de', 'en', 'text'\)"):
        read(path, prompt_column=("de",), response_column="english")


def test_tools_are_the_same_in_openais_and_sharegpts_form(tmp_path):
    function, call = {"name": "f", "parameters": {}}, {"name": "f", "arguments": {"a": 1}}
    as_text = {"type": "function", "function": call | {"arguments": '{"a": 1}'}}
    turns = [("user", "Q"), ("assistant", None), ("tool", "2"), ("assistant", "A")]
    open_ai = [
        {"role": role, "content": each, "tool_calls": None if each else [as_text]} for role, each in turns
    ]
    turns = [("human", "Q"), ("function_call", json.dumps(call)), ("observation", "2"), ("gpt", "A")]
    rows = [
        {"messages": open_ai, "tools": [{"type": "function", "function": function}]},
        {
            "conversations": [{"from": role, "value": each} for role, each in turns],
            "tools": json.dumps([function]),
        },
    ]
    first, second = read_chats(save_rows(tmp_path / "a.jsonl", rows))
    assert first[1:-1] == second[1:-1]
    assert first.messages[1]["tool_calls"] == [{"type": "function", "function": call}]


def test_typed_parts_become_the_text_the_reasoning_and_the_calls(tmp_path):
    values = {"reasoning": "Hm.", "text": "A", "tool_call": '{"name": "f", "arguments": {}}'}
    row = chat("Q", [{"type": kind, "value": each} for kind, each in values.items()])
    row["messages"][1]["loss_weight"] = 0.0
    (found,) = read_chats(save_rows(tmp_path / "a.jsonl", [row]))
    calls = [{"type": "function", "function": {"name": "f", "arguments": {}}}]
    assert found.messages[1] == {
        "role": "assistant",
        "content": "A",
        "reasoning_content": "Hm.",
        "tool_calls": calls,
    }
    assert (found.unlearnt, found.unused) == ({1}, set())


def test_data_is_tokenised_again_only_if_it_has_changed_or_its_cache_is_damaged(read, tmp_path, monkeypatch):
    calls, write = [], chat_examples.write
    monkeypatch.setattr(chat_examples, "write", lambda *arguments: calls.append(0) or write(*arguments))
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    path = save_chats(tmp_path / "a.jsonl")
    first, second = read(path), read(path, lora_rank=2)
    assert (len(calls), second.warnings) == (1, first.warnings)
    assert second.totals == first.totals == Totals.of(second.train, second.validation)
    next((tmp_path / "cache").rglob("all.arrow")).unlink()
    assert read(path).train.fingerprint() == first.totals.checksums[0]
    path.write_text(path.read_text().replace("Count", "count"))
    assert len({first.totals, read(path).totals, read(path, sequence_length=36).totals}) == 3
    assert len(calls) == 4
