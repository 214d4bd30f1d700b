"""Responses that are data, chats in the shapes of other programs, and what is said about all other rows."""

import csv
import json
import random
import re
from pathlib import Path

import pytest
from tiny_pretrained import save_model, save_rows
from transformers import AutoTokenizer

from pushreduce.research.training.settings.command_line import parse
from pushreduce.workloads.components.csv_file import read_csv
from pushreduce.workloads.fine_tuning.chats import read_chats
from pushreduce.workloads.fine_tuning.examples import read_examples

ASKED, ANSWERED = {"role": "user", "content": "Q"}, {"role": "assistant", "content": "A"}


def said(path):
    return [[(each["role"], each["content"]) for each in chat.messages] for chat in read_chats(path)]


@pytest.fixture(scope="module")
def read(tmp_path_factory):
    folder = save_model(tmp_path_factory.mktemp("llama"))

    def with_options(path, options=""):
        settings = parse(["--recipe", "lora", *options.split()]).of_workload
        return read_examples(Path(path), settings, AutoTokenizer.from_pretrained(folder))

    return with_options


@pytest.mark.parametrize(
    "value",
    [
        [{"text": "Oslo", "label": "FROM"}, {"text": "Tromsø", "label": "TO"}],
        [{"text": "Oslo", "type": "LOC"}],
        [{"type": "title", "text": "Oslo"}, {"type": "text", "text": "Lima"}],
        [{"type": "document", "text": "passport"}, {"type": "person", "text": "Bob"}],
        [{"text": "Oslo", "label": "LOC"}, {"text": "Lima", "label": ""}],
        [{"role": "chair", "text": "Ann"}],
        [{"from": "Oslo", "value": 3}],
        {"item": "pear", "count": 2},
    ],
)
@pytest.mark.parametrize("is_message", [False, True])
def test_a_response_that_is_data_is_learnt_as_json(value, is_message, tmp_path):
    row = (
        {"messages": [ASKED, ANSWERED | {"content": value}]}
        if is_message
        else {"prompt": "Q", "output": value}
    )
    expected = [("user", "Q"), ("assistant", json.dumps(value, ensure_ascii=False))]
    assert said(save_rows(tmp_path / "a.jsonl", [row])) == [expected]


@pytest.mark.parametrize("value", [[{"text": "a"}, {"text": "b"}], ["a", "b"], [], True])
def test_in_a_column_any_other_list_is_data_too(value, read, tmp_path):
    path = save_rows(tmp_path / "a.jsonl", [{"prompt": each, "output": value} for each in "QR"])
    assert said(path)[0][1] == ("assistant", json.dumps(value))
    assert "chats whose response is a list or an object, which is learnt as JSON: 2" in read(path).warnings


@pytest.mark.parametrize(
    "content",
    [
        ["A"],
        {"type": "text", "text": "A"},
        [{"reasoningContent": {"a": 1}}, {"text": "A"}],
        [{"type": "reasoning", "text": "hm"}, {"type": "text", "text": "A"}],
        [{"text": "hm", "thought": True}, {"text": "A"}],
        [{"audio": {"format": "mp3"}}],
    ],
)
def test_unknown_forms_of_parts_are_not_learnt_as_json(content, tmp_path):
    with pytest.raises(ValueError, match="not text"):
        said(save_rows(tmp_path / "a.jsonl", [[ASKED, ANSWERED | {"content": content}]] * 2))


def test_a_response_that_only_looks_like_a_chat_stays_text(tmp_path):
    text = '[{"from": "human", "value": "Q"}]'
    assert said(save_rows(tmp_path / "a.jsonl", [{"prompt": "Q", "completion": text}]))[0][1] == (
        "assistant",
        text,
    )


@pytest.mark.parametrize(
    "row",
    [
        [ASKED, ANSWERED],
        {"dialog": [ASKED, ANSWERED], "id": 7},
        {
            "contents": [
                {"role": "user", "parts": [{"text": "Q"}]},
                {"role": "model", "parts": [{"text": "A"}]},
            ]
        },
        {"messages": [{"role": "User", "message": "Q"}, {"role": "Chatbot", "message": "A"}]},
        {"messages": [ASKED | {"content": [{"text": "Q"}]}, ANSWERED | {"content": [{"text": "A"}]}]},
        {"input": {"messages": [ASKED]}, "output": ANSWERED},
        {"prompt": "Q", "completion": [{"type": "text", "text": "A"}]},
        [ASKED, ANSWERED | {"content": [{"text": "A", "annotations": [], "image": None}]}],
        {"instruction": "Q", "query": "A", "problem": 17, "answer": "A"},
        {"conversation": {"messages": [ASKED, ANSWERED]}},
        {"prompt": "Q", "question": "Q", "answer": "A"},
    ],
)
@pytest.mark.parametrize("is_array", [False, True])
def test_the_chats_of_other_programs_are_read(row, is_array, tmp_path):
    path = save_rows(tmp_path / "a.json", [[row, row]] if is_array else [row, row])
    assert said(path) == [[("user", "Q"), ("assistant", "A")]] * 2


def test_a_system_instruction_and_a_question_beside_an_instruction_are_kept(tmp_path):
    rows = [
        {"systemInstruction": {"parts": [{"text": "S"}]}, "contents": [ASKED, ANSWERED]},
        {"instruction": "Be brief.", "question": "Q", "answer": "A"},
    ]
    assert said(save_rows(tmp_path / "a.jsonl", rows)) == [
        [("system", "S"), ("user", "Q"), ("assistant", "A")],
        [("user", "Be brief.\n\nQ"), ("assistant", "A")],
    ]


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"input": {"messages": [ASKED]}, "preferred_output": [ANSWERED]}, "holds preferences.*TRL"),
        (
            {"contents": [{"role": "user", "parts": [{"fileData": {"fileUri": "a"}}]}]},
            "'fileData', which is not text",
        ),
        ({"messages": [ASKED]}, "the rows have no response: end each chat"),
        ({"data": [{"a": 1}]}, r"neither text nor a chat .*'data': \[\{'a': 1\}\].*write each row as"),
    ],
)
def test_other_rows_are_refused_with_their_cause(row, message, read, tmp_path):
    with pytest.raises(ValueError, match=message):
        read(save_rows(tmp_path / "a.jsonl", [row, row]))


@pytest.mark.parametrize("prompt", ["frage", "messages"])
def test_the_remedy_for_unknown_columns_works(prompt, read, tmp_path):
    rows = [{prompt: "Q" if prompt == "frage" else [ASKED], "target": f"A{n}"} for n in range(3)]
    with pytest.raises(ValueError, match="target") as error:
        read(path := save_rows(tmp_path / "a.jsonl", rows))
    (options,) = re.findall(r"--prompt-column \w+ --response-column \w+", str(error.value))
    assert len(read(path, options).train) == 2


@pytest.mark.parametrize(
    ("name", "text"), [("a.csv", "question,answer\n"), ("a.json", "[]"), ("a.jsonl", "\n")]
)
def test_a_table_without_rows_says_so(name, text, read, tmp_path):
    (tmp_path / name).write_text(text)
    with pytest.raises(ValueError, match="has no rows"):
        read(tmp_path / name)


@pytest.mark.parametrize("question", ["explain", "expliquer", 12])
def test_a_short_question_is_kept_whatever_else_has_its_words(question, tmp_path):
    row = {"instruction": "Do not explain.", "question": question, "answer": "expliquer"}
    assert said(save_rows(tmp_path / "a.jsonl", [row]))[0][0] == ("user", f"Do not explain.\n\n{question}")


def test_a_label_that_is_the_response_selects_no_rows(read, tmp_path):
    path = save_rows(tmp_path / "a.jsonl", [{"text": each, "label": False} for each in "ABC"])
    assert len(read(path, "--prompt-column text --response-column label").train) == 2


def test_the_rest_of_an_unquoted_cell_is_not_lost_under_a_trailing_comma(tmp_path):
    (tmp_path / "a.csv").write_text("question,answer,\nQ,Yes,\nQ,Yes, we do\n")
    with pytest.raises(ValueError, match="line 3, has 3 cells"):
        said(tmp_path / "a.csv")


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("header", ["question,answer", '"question","answer"'])
def test_the_header_of_a_joined_file_is_no_example(mark, header, tmp_path):
    (tmp_path / "a.csv").write_text(f"{mark}{header}\nQ,A\n" * 2)
    assert said(tmp_path / "a.csv") == [[("user", "Q"), ("assistant", "A")]] * 2


def test_a_table_without_a_header_is_told_to_get_one(read, tmp_path):
    (path := tmp_path / "a.tsv").write_text(rows := "1+1?\tTwo\n2+2?\tFour\n3+3?\tSix\n")
    with pytest.raises(
        ValueError, match="no header, add a first line with names such as prompt and response"
    ):
        read(path)
    path.write_text("prompt\tresponse\n" + rows)
    assert len(said(path)) == 3


def test_a_second_column_of_one_name_is_reported_and_can_be_chosen(read, tmp_path):
    (path := tmp_path / "a.csv").write_text("question,answer,answer\n" + "Q,A,B\nR,C,D\nS,E,F\n")
    assert "'answer.1'" in " ".join(read(path).warnings)
    assert next(read_csv(path, ["answer", "answer.1"])) == (2, ["A", "B"])
    path.write_text("a,a,a.1\nx,y,z\n")
    assert next(read_csv(path, ["a", "a.1", "a.2"])) == (2, ["x", "z", "y"])


@pytest.mark.parametrize(
    ("header", "prompt", "response"),
    [
        ("Answer,Question 1,Question 2", "'question 2'", "answer"),
        (f"id,{'a long name ' * 5}here,reply", f"'{'a long name ' * 5}here'", "reply"),
    ],
)
def test_the_suggested_columns_are_whole_and_follow_known_names(header, prompt, response, read, tmp_path):
    (path := tmp_path / "a.csv").write_text(f"{header}\n1,Which one?,Which one is it?\n")
    with pytest.raises(ValueError, match=f"--prompt-column {prompt} --response-column {response} or"):
        read(path)


def test_a_short_row_gets_its_own_remedy(tmp_path):
    (tmp_path / "a.csv").write_text("question,answer,note\nQ,A,\nQ,A\n")
    with pytest.raises(ValueError, match=r"line 3, has 2 cells .*add a delimiter for each missing cell"):
        said(tmp_path / "a.csv")


def test_an_open_quote_that_swallows_the_rows_of_a_tsv_file_is_refused(tmp_path):
    path = tmp_path / "a.tsv"
    for first_cell in ("2", ""):
        path.write_text(f'a\tb\n1\t"To be\n{first_cell}\tor not\n3\tto be"\n')
        with pytest.raises(ValueError, match="line 2, has a quote that merges the rows up to line 4"):
            list(read_csv(path, "ab"))
    cells = ['"To be', "two\nlines", "if x:\n\tpass", "ends\n"]
    with path.open("w", newline="") as file:
        csv.writer(file, delimiter="\t").writerows([["a", "b"], *enumerate(cells)])
    assert [each for _, (_, each) in read_csv(path, "ab")] == cells


def test_a_csv_file_with_one_column_may_have_commas(tmp_path):
    (path := tmp_path / "a.csv").write_text(
        'text\nOne, two.\nShe said, "No",\n"Three, ""four""\nfive"\na;b\n'
    )
    cells = [cell for _, (cell,) in read_csv(path, ["text"])]
    assert cells == ["One, two.", 'She said, "No",', 'Three, "four"\nfive', "a;b"]
    path.write_text('text\n"One", two\n')
    with pytest.raises(ValueError, match=r"line 2, is not valid CSV \(the end of the line expected"):
        list(read_csv(path, ["text"]))


@pytest.mark.parametrize(
    "response", ["3.10", "1e3", "100", '{"price": 12.50, "sizes": [1.0, 2E-3, null, "ø"]}']
)
def test_a_number_is_learnt_as_it_is_written(response, tmp_path):
    messages = f'[{json.dumps(ASKED)}, {{"role": "assistant", "content": {response}, "weight": 1.00}}]'
    rows = [
        f'{{"prompt": "Q", "completion": {response}}}',
        f'{{"messages": {messages}}}',
        json.dumps({"messages": messages}),
    ]
    (path := tmp_path / "a.jsonl").write_text("\n".join(rows))
    assert said(path) == 3 * [[("user", "Q"), ("assistant", response)]]


def test_a_response_that_is_nested_too_deeply_is_refused(tmp_path):
    (path := tmp_path / "a.jsonl").write_text(f'{{"prompt": "Q", "completion": {"[" * 2000}{"]" * 2000}}}')
    with pytest.raises(ValueError, match="nested too deeply"):
        said(path)


def test_a_huge_cell_is_refused_before_it_is_parsed(tmp_path, monkeypatch):
    (tmp_path / "a.csv").write_text(f'question,answer\nQ,"{["a"] * 300_000}"\n')
    monkeypatch.setattr("ast.literal_eval", None)
    with pytest.raises(ValueError, match="line 2, has more than 1 MB"):
        said(tmp_path / "a.csv")


@pytest.mark.parametrize("header", ["a,b", "a, b", '"a", "b"'])
def test_spaces_around_quoted_cells_are_not_text(header, tmp_path):
    (tmp_path / "a.csv").write_text(f'{header}\nx, "y, ""z"""\n "x" ,"y\n, ""z"""\r\n')
    assert [cells for _, cells in read_csv(tmp_path / "a.csv", "ab")] == [["x", 'y, "z"'], ["x", 'y\n, "z"']]


@pytest.mark.parametrize(
    ("text", "cells"),
    [
        ('a, b\n1,     code\n2, "two\n, lines"\n', ["    code", "two\n, lines"]),
        ('a,b\n1, "Hello\n2,the end"\n', [' "Hello', 'the end"']),
        ('a\tb\n1\t "Hello"\n', [' "Hello"']),
    ],
)
def test_other_spaces_and_quotes_are_text(text, cells, tmp_path):
    (tmp_path / "a.csv").write_text(text)
    assert [each for _, (_, each) in read_csv(tmp_path / "a.csv", "ab")] == cells


def test_a_file_that_a_program_has_written_keeps_all_its_spaces(tmp_path):
    chance = random.Random(0)
    rows = [["".join(chance.choices(' ,"\nx', k=6)) + "x" for _ in "ab"] for _ in range(2000)]
    with (tmp_path / "a.csv").open("w", newline="") as file:
        csv.writer(file).writerows([["a", "b"], *rows])
    assert [cells for _, cells in read_csv(tmp_path / "a.csv", "ab")] == rows
