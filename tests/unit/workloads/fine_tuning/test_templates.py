"""For every chat template that TRL has, the tokens and the learnt ones among them are those of its `SFTTrainer`."""

import json
import re
from pathlib import Path

import datasets
import pytest
import trl
from slow_cases import slow
from tiny_pretrained import END, chat, save_model, save_rows
from transformers import AutoModelForCausalLM, AutoTokenizer

from pushreduce.workloads.fine_tuning.chats import Chat, read_chats
from pushreduce.workloads.fine_tuning.examples import read_examples
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.fine_tuning.templates import FIXED_DATE, ChatFormat, template_named

TEMPLATES = Path(trl.__file__).parent / "chat_templates"
# These take images, and only lists of parts as a message's content.
OF_IMAGES = {"idefics2", "idefics3", "llava_next", "smolvlm"}
NAMES = sorted({each.stem for each in TEMPLATES.glob("*.jinja") if "_training" not in each.stem} - OF_IMAGES)
SYSTEM = {"role": "system", "content": "ASK briefly."}
TWO_TURNS = chat("ASK one?", "GOOD one.", "ASK two?", "GOOD two.")["messages"]
PARAMETERS = {"type": "object", "properties": {"a": {"type": "integer", "description": "a number"}}}
TOOL = {
    "type": "function",
    "function": {"name": "twice", "description": "Doubles.", "parameters": PARAMETERS},
}
CALL = {"type": "function", "function": {"name": "twice", "arguments": {"a": 21}}}
ROWS = {
    "one turn": {"messages": TWO_TURNS[:2]},
    "two turns": {"messages": TWO_TURNS},
    "system": {"messages": [SYSTEM, *TWO_TURNS]},
    "prompt": {"prompt": TWO_TURNS[:3], "completion": TWO_TURNS[3:]},
    "inline reasoning": chat("ASK one?", "<think>\nAdd one.\n</think>\n\nGOOD one."),
    "reasoning": {"messages": [TWO_TURNS[0], TWO_TURNS[1] | {"reasoning_content": "Add one."}]},
    "tools": {
        "messages": [
            TWO_TURNS[0],
            {"role": "assistant", "content": "", "tool_calls": [CALL]},
            {"role": "tool", "name": "twice", "content": "42"},
            TWO_TURNS[1],
        ],
        "tools": json.dumps([TOOL]),
    },
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("llama"))


def tokenizer_with(template, folder):
    tokenizer = AutoTokenizer.from_pretrained(folder, bos_token="<s>")
    special = r"<[|｜][^ <>'\"]*>|<\w+(?:_of_turn|_of_utterance|\|)>|</assistant>"  # noqa: RUF001
    tokenizer.add_tokens(sorted(set(re.findall(special, template))))
    tokenizer.chat_template = template
    return tokenizer


def trainer_for(tokenizer, folder, tmp_path, **options):
    """Returns a function that prepares a row as TRL does."""
    arguments = trl.SFTConfig(
        tmp_path, use_cpu=True, bf16=False, max_length=None, report_to="none", **options
    )
    first = datasets.Dataset.from_list([ROWS["one turn"] if options else {"prompt": "a", "completion": "b"}])
    model = AutoModelForCausalLM.from_pretrained(folder)
    trainer = trl.SFTTrainer(model, arguments, train_dataset=first, processing_class=tokenizer)
    trainer.chat_template = FIXED_DATE + (trainer.chat_template or tokenizer.chat_template or "")

    def prepare(row):
        trainer.completion_only_loss = "prompt" in row
        rows = datasets.Dataset.from_list([row], on_mixed_types="use_json")
        (found,) = trainer._prepare_dataset(rows, tokenizer, arguments, False, None, "train")
        return found["input_ids"], [each != -100 for each in found["labels"]]

    return prepare


def ours(tokenizer, row, tmp_path):
    (found,) = read_chats(save_rows(tmp_path / "row.jsonl", [row]))
    return tuple(each.tolist() for each in ChatFormat(tokenizer).tokenise(found))


def learnt_text(tokenizer, tokens, is_target):
    return tokenizer.decode([each for each, is_learnt in zip(tokens, is_target, strict=True) if is_learnt])


@pytest.mark.parametrize("name", [each if each == "qwen3" else slow(each) for each in NAMES])
def test_the_tokens_and_the_mask_are_those_of_trl(name, folder, tmp_path):
    tokenizer = tokenizer_with((TEMPLATES / f"{name}.jinja").read_text(), folder)
    if not ChatFormat(tokenizer)._has_marks:
        with pytest.raises(ValueError, match="not training-compatible"):
            trainer_for(tokenizer, folder, tmp_path, assistant_only_loss=True)
        return
    prepare, num_compared = trainer_for(tokenizer, folder, tmp_path, assistant_only_loss=True), 0
    for kind, row in ROWS.items():
        try:
            expected = prepare(row)
        except Exception:  # A template may raise anything.
            with pytest.raises(ValueError, match="does not fit the model's chat template"):
                ours(tokenizer, row, tmp_path)
            continue
        text = tokenizer.decode(expected[0])
        if kind == "tools" and not ("Doubles." in text and "21" in text):
            with pytest.raises(ValueError, match="which the chat template leaves out"):
                ours(tokenizer, row, tmp_path)
        else:
            assert ours(tokenizer, row, tmp_path) == expected, kind
            num_compared += 1
    assert num_compared >= 4


@pytest.mark.parametrize("is_known", [True, False], ids=["known", "edited"])
@pytest.mark.parametrize(
    "name", [each if each in ("qwen3", "deepseek_r1_distill") else slow(each) for each in NAMES]
)
def test_every_template_learns_the_responses_and_their_end(name, is_known, folder, tmp_path):
    """TRL recognises a template by its exact text, so it does not know one with a further comment."""
    tokenizer = tokenizer_with(
        "{# edited #}" * (not is_known) + (TEMPLATES / f"{name}.jinja").read_text(), folder
    )
    for kind, expected in (("one turn", ["one"]), ("two turns", ["one", "two"]), ("prompt", ["two"])):
        tokens, is_target = ours(tokenizer, ROWS[kind], tmp_path)
        text, learnt = tokenizer.decode(tokens), learnt_text(tokenizer, tokens, is_target)
        assert re.findall(r"GOOD (\w+)\.", learnt) == expected, (kind, learnt)
        assert "ASK" not in learnt
        # Some templates, such as GLM's, mark a response without reasoning by the closing tag alone.
        closes_alone = re.search(r"(?i)assistant\W*</think>", text) is not None
        assert closes_alone or text.count("<think>") == text.count("</think>"), text
        assert "<think>" not in text.rpartition("</think>")[2], text
    assert ChatFormat(tokenizer).stop_token is not None


@pytest.mark.parametrize("name", sorted(OF_IMAGES))
def test_a_template_that_drops_plain_text_is_refused(name, folder, tmp_path):
    with pytest.raises(ValueError, match="give a --chat-template"):
        ours(tokenizer_with((TEMPLATES / f"{name}.jinja").read_text(), folder), ROWS["one turn"], tmp_path)


def test_a_template_that_drops_only_earlier_responses_is_refused_at_the_first_such_chat(folder, tmp_path):
    tokenizer = tokenizer_with(
        "{% for m in messages %}{% if m.role == 'user' %}[{{ m.content }}]{% else %}"
        "{% generation %}{{ m.content if loop.last }}{{ eos_token }}{% endgeneration %}{% endif %}{% endfor %}",
        folder,
    )
    path = save_rows(tmp_path / "a.jsonl", [ROWS["one turn"], ROWS["two turns"]])
    with pytest.raises(ValueError, match="line 2, has a response that the chat template leaves out"):
        read_examples(path, FineTuningSettings(), tokenizer)


@pytest.mark.parametrize("name", ["qwen3", "llama3_1"])
def test_a_response_without_weight_is_only_context(name, folder, tmp_path):
    tokenizer = tokenizer_with((TEMPLATES / f"{name}.jinja").read_text(), folder)
    row = {"messages": [TWO_TURNS[0], TWO_TURNS[1] | {"weight": 0}, *TWO_TURNS[2:]]}
    tokens, is_target = ours(tokenizer, row, tmp_path)
    assert "GOOD one." in tokenizer.decode(tokens)
    assert re.findall(r"GOOD \w+", learnt_text(tokenizer, tokens, is_target)) == ["GOOD two"]


def test_a_system_message_that_moves_to_the_last_prompt_suits_several_turns(folder):
    tokenizer = tokenizer_with(
        "{% for m in messages[1:] %}{% if m.role == 'user' %}[{{ messages[0].content if loop.last }}{{ m.content }}]"
        "{% else %} {{ m.content }}{{ eos_token }}{% endif %}{% endfor %}",
        folder,
    )
    tokens, is_target = ChatFormat(tokenizer).tokenise(Chat("here", [SYSTEM, *TWO_TURNS]))
    assert tokenizer.decode(tokens) == f"[ASK one?] GOOD one.{END}[ASK briefly.ASK two?] GOOD two.{END}"
    assert tokenizer.decode(tokens[is_target]) == f" GOOD one.{END} GOOD two.{END}"


@pytest.mark.slow
def test_the_raw_template_joins_a_prompt_and_its_completion_as_trl_does(folder, tmp_path):
    tokenizer, row = AutoTokenizer.from_pretrained(folder), {"prompt": "The sky is", "completion": " blue."}
    expected = trainer_for(tokenizer, folder, tmp_path)(row)
    tokenizer.chat_template = template_named("raw", tokenizer, None)
    assert ours(tokenizer, row, tmp_path) == expected


@pytest.mark.parametrize(("name", "is_dropped"), [("qwen3", False), ("qwen2_5", True)])
def test_reasoning_that_the_template_leaves_out_is_reported(name, is_dropped, folder, tmp_path):
    tokenizer = tokenizer_with((TEMPLATES / f"{name}.jinja").read_text(), folder)
    path = save_rows(tmp_path / "a.jsonl", [ROWS["reasoning"], ROWS["two turns"]])
    found = read_examples(path, FineTuningSettings(), tokenizer)
    assert not found.warnings
    assert ["line 1, has reasoning" in line for line in found.unused_data] == [True] * is_dropped
