"""Fine-tuning of pretrained models: which tokens count, what is sent and saved, and what is refused."""

from __future__ import annotations

import gzip
import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from small_loop import build
from tiny_pretrained import END, chat, save_chats, save_model, save_rows
from transformers import AutoModelForCausalLM, AutoTokenizer

from pushreduce.communication.interface.agreement import AgreedError
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.automatic_choice import choose_algorithm
from pushreduce.research.training.model import check_export_path, initial_model
from pushreduce.research.training.settings.command_line import parse
from pushreduce.workloads import build_workload
from pushreduce.workloads.batches import Request
from pushreduce.workloads.fine_tuning import examples
from pushreduce.workloads.fine_tuning.chats import Chat, read_chats
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.fine_tuning.templates import PLAIN_TEMPLATE, ChatFormat
from pushreduce.workloads.same_data import open_same_data

TAGGED = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}{{ eos_token }}{% endfor %}"
    "{{ '<assistant>' if add_generation_prompt else '' }}"
)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("llama"))


@pytest.fixture
def tokenizer(folder):
    return AutoTokenizer.from_pretrained(folder)


def settings_for(model, data, *options, recipe="fine-tune"):
    return parse(["--recipe", recipe, "--model", str(model), "--data-dir", str(data), *options])


def workload_for(settings, rank=0, size=1):
    return build_workload(settings.data, settings.of_workload, seed=0, rank=rank, size=size)


def read(path, tokenizer, **settings):
    return examples.read_examples(path, FineTuningSettings(**settings), tokenizer)


def targets_of(sequences, tokenizer):
    return [tokenizer.decode(tokens[1:][is_target[1:]]) for tokens, is_target in sequences.examples]


@pytest.mark.parametrize("template", [PLAIN_TEMPLATE, TAGGED], ids=["plain", "tagged"])
def test_only_responses_and_their_ends_count(tokenizer, template):
    tokenizer.chat_template = template
    messages = [
        {"role": "system", "content": "Be brief."},
        *chat("Yes?", "Yes?", "Größe", "猫", "Bye")["messages"],
    ]
    tokens, is_response = ChatFormat(tokenizer).tokenise(Chat("here", messages))
    assert tokenizer.decode(tokens[is_response]) == f"Yes?{END}猫{END}"


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("m.content if loop.last or m.role == 'user' else ''", "leaves out"),
        ("m.content ~ ('' if loop.last else m.content | length)", "rewrites its messages"),
    ],
)
def test_a_template_that_rewrites_earlier_responses_is_refused(content, cause, tokenizer):
    tokenizer.chat_template = TAGGED.replace("m.content", content)
    with pytest.raises(ValueError, match=f"{cause}: give one response per row"):
        ChatFormat(tokenizer).tokenise(Chat("here", chat("a", "b", "c", "d")["messages"]))


def test_a_system_message_that_only_the_last_prompt_shows_is_learnt_as_in_generation(tokenizer, tmp_path):
    tokenizer.chat_template = (
        "{{ strftime_now('%Y') }}{% for m in messages[1:] %}{% if m.role == 'user' %}"
        "[{{ messages[0].content if loop.last }}{{ m.content }}]{% else %} {{ m.content }}{{ eos_token }}{% endif %}"
        "{% endfor %}"
    )
    row = {"system": "S", **chat("a", "wrong", "b", "right")}
    row["messages"][1]["weight"] = 0
    (found,) = read_chats(save_rows(tmp_path / "a.jsonl", [row]))
    tokens, is_response = ChatFormat(tokenizer).tokenise(found)
    assert tokenizer.decode(tokens) == f"26 Jul 2024[a] wrong{END}[Sb] right{END}"
    assert tokenizer.decode(tokens[is_response]) == f" right{END}"


def test_a_new_run_does_not_replace_a_folder(folder, tmp_path):
    (tmp_path / "model").mkdir()
    settings = settings_for(folder, save_chats(tmp_path / "a.jsonl"), "--run-dir", str(tmp_path))
    with pytest.raises(ValueError, match="choose another --run-dir"):
        check_export_path(settings, workload_for(settings))


def test_all_forms_of_a_file_give_the_same_sequences(tokenizer, tmp_path):
    pairs = [(f"Question {n}?", f"Answer\n{n}.") for n in range(30)]
    clean = save_rows(tmp_path / "clean.jsonl", [chat(*pair) for pair in pairs])
    share_gpt = [
        {"conversations": [{"from": "human", "value": q}, {"from": "gpt", "value": a}]} for q, a in pairs
    ]
    (tmp_path / "array.json").write_text(json.dumps(share_gpt, indent=2), encoding="utf-16")
    (tmp_path / "windows.txt").write_text(clean.read_text() + "\n", encoding="utf-8-sig", newline="\r\n")
    save_rows(
        tmp_path / "pairs.jsonl", [{"Prompt": q, "completion": a.replace("\n", "\r\n")} for q, a in pairs]
    )
    save_rows(tmp_path / "alpaca.jsonl", [{"instruction": q, "input": "", "output": a} for q, a in pairs])
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "a.jsonl.gz").write_bytes(gzip.compress(clean.read_bytes()))
    (tmp_path / "folder" / "._a.jsonl").write_bytes(b"\0\5\x16\7")
    expected = read(clean, tokenizer)
    assert (len(expected.train), len(expected.validation)) == (28, 2)
    for name in ("array.json", "windows.txt", "pairs.jsonl", "alpaca.jsonl", "folder"):
        assert read(tmp_path / name, tokenizer).train.fingerprint() == expected.train.fingerprint(), name


def test_a_system_prompt_and_a_history_are_read_however_their_keys_are_capitalised(tokenizer, tmp_path):
    system = {"role": "system", "content": "Be brief."}
    clean = [{"messages": [system, *chat("Hi", "Hello", "Q", str(n))["messages"]]} for n in range(20)]
    alpaca = [
        {"System": "Be brief.", "History": [["Hi", "Hello"]], "Instruction": "Q", "Output": str(n)}
        for n in range(20)
    ]
    expected, found = (
        read(save_rows(tmp_path / f"{index}.jsonl", rows), tokenizer)
        for index, rows in enumerate([clean, alpaca])
    )
    assert found.train.fingerprint() == expected.train.fingerprint()
    for more, message in (({"Tools": [{"name": "f"}]}, "defines tools"), ({"History": ["Hi"]}, "pairs")):
        with pytest.raises(ValueError, match=message):
            read(save_rows(tmp_path / "bad.jsonl", [each | more for each in alpaca]), tokenizer)


def test_duplicates_stay_in_one_split_and_unusable_chats_are_counted(tokenizer, tmp_path):
    rows = [chat("Q", str(n % 5)) for n in range(20)] + [chat("Q"), chat("Q" * 50, "A"), chat("Q", "A" * 50)]
    found = read(save_rows(tmp_path / "a.jsonl", rows), tokenizer, sequence_length=30)
    assert not set(targets_of(found.train, tokenizer)) & set(targets_of(found.validation, tokenizer))
    assert len(found.train) + len(found.validation) == 21
    assert sorted(each for each in found.warnings if each.endswith(": 1")) == [
        "chats that are not used, because they have no response within --sequence-length 30: 1",
        "chats that are not used, because they have no response: 1",
        "chats that are truncated to --sequence-length 30: 1",
    ]


@pytest.mark.parametrize("packing", [False, True])
def test_chats_stay_whole_by_default(packing, tokenizer, tmp_path):
    responses = [letter * 700 for letter in "ABC"]
    path = save_rows(tmp_path / "a.jsonl", [chat("Q", response) for response in responses])
    found = examples.read_examples(path, FineTuningSettings(packing=packing), tokenizer, 1024)
    learnt = "".join(targets_of(found.train, tokenizer) + targets_of(found.validation, tokenizer))
    assert all(response in learnt for response in responses)


def test_a_chat_that_the_model_cannot_take_is_truncated_only_on_request(folder, tmp_path):
    path = save_rows(tmp_path / "a.jsonl", [chat("Q", text) for text in ("A", "B", "C" * 700, *"DEFG")])
    with pytest.raises(ValueError, match=r"line 3, has 7\d\d tokens, .* --sequence-length 512$"):
        workload_for(settings_for(folder, path))
    workload = workload_for(settings_for(folder, path, "--sequence-length", "512"))
    assert "chats that are truncated to --sequence-length 512: 1" in workload.data_warnings


@pytest.mark.parametrize(("max_length", "length"), [(64, 64), (8192, 512), (None, 512)])
def test_the_default_length_of_text_fits_the_model(max_length, length, tokenizer, tmp_path):
    (path := tmp_path / "book.txt").write_text(" ".join(f"word{n}" for n in range(300)))
    found = examples.read_examples(path, FineTuningSettings(), tokenizer, max_length)
    assert max(len(tokens) for tokens, _ in found.train.examples) == length + 1


def test_every_token_of_a_text_is_a_target_once(tokenizer, tmp_path):
    text = " ".join(f"word{n}" for n in range(300))
    (tmp_path / "book.txt").write_text(text)
    found = read(tmp_path / "book.txt", tokenizer, sequence_length=64)
    train, validation = ("".join(targets_of(each, tokenizer)) for each in (found.train, found.validation))
    assert train.endswith(END)
    train = train.removesuffix(END)
    assert text[0] + train + text[len(train) + 1] + validation == text + END
    assert 0.04 < len(validation) / len(text) < 0.06


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"text": "a"}, "line 2, is not a chat"),
        ({"messages": ["a"]}, "line 2, has a message that is not"),
        ({"messages": [{"role": "asistant", "content": "a"}]}, "the role 'asistant'"),
        ({"messages": [{"role": "user", "content": None}]}, "content is not text"),
        ({"messages": [{"role": "assistant", "content": "", "tool_calls": [{}]}]}, "has tool_calls"),
        (chat("Q", "A"), "at least 2 different chats"),
    ],
)
def test_a_bad_row_is_named(tokenizer, tmp_path, row, message):
    with pytest.raises(ValueError, match=message):
        read(save_rows(tmp_path / "a.jsonl", [chat("Q", "A"), row]), tokenizer)


def test_a_table_without_text_is_told_the_form_of_chats(tokenizer, tmp_path):
    (tmp_path / "a.csv").write_text('german,english\nQ,"A\n\nred, green, blue"\n')
    with pytest.raises(ValueError, match=r"'german': .*--text-column english.*write each row as"):
        read(tmp_path / "a.csv", tokenizer)


def test_a_chat_beyond_the_limit_is_refused(tokenizer, tmp_path):
    with pytest.raises(ValueError, match="line 2, has more than 1 MB, the limit for a chat"):
        read(save_rows(tmp_path / "a.jsonl", [chat("Q", "A"), chat("Q", "A" * 10**6)]), tokenizer)


def test_unsuitable_models_are_refused(folder, tmp_path):
    data = save_chats(tmp_path / "a.jsonl")
    for model, options, message in (
        (save_model(tmp_path / "bert", "bert"), [], "is not a causal language model"),
        (tmp_path / "missing", [], "is not a folder"),
        (tmp_path, [], "cannot be loaded"),
        (folder, ["--sequence-length", "513"], "takes at most 512 tokens"),
    ):
        with pytest.raises(ValueError, match=message):
            workload_for(settings_for(model, data, *options))


def test_the_loss_weights_all_targets_equally_and_ignores_padding(folder, tokenizer, tmp_path):
    data = save_chats(tmp_path / "a.jsonl", 12)
    workload, train = workload_for(settings_for(folder, data)), read(data, tokenizer).train
    model, reference = workload.build_model().eval(), AutoModelForCausalLM.from_pretrained(folder)
    total = 0.0
    for tokens, is_target in train.examples:
        inputs = torch.from_numpy(tokens).long()[None]
        total += (
            reference(inputs, labels=inputs.where(torch.from_numpy(is_target), -100)).loss.item()
            * is_target.sum()
        )
    batches = [train[Request(rows, None)].batch for rows in np.split(np.arange(len(train)), [2, 3])]
    mean = sum(workload.loss(model, batch).item() * batch.num_samples for batch in batches) / len(train)
    assert mean == pytest.approx(total / train.num_targets, rel=1e-5)


def test_only_frozen_weights_may_be_bfloat16(folder, tmp_path):
    data, cpu = save_chats(tmp_path / "a.jsonl"), torch.device("cpu")
    lora, full = (
        settings_for(folder, data, "--dtype", "bfloat16", recipe=each) for each in ("lora", "fine-tune")
    )
    workload = workload_for(lora)
    model = initial_model(lora, workload, cpu)
    assert {(each.requires_grad, each.dtype) for each in model.parameters()} == {
        (True, torch.float32),
        (False, torch.bfloat16),
    }
    assert {each.dtype for each in model.buffers()} == {torch.float32}
    assert workload.loss(model, next(workload.train_batches())).isfinite()
    with pytest.raises(ValueError, match="use --autocast bfloat16"):
        initial_model(full, workload_for(full), cpu)


@pytest.mark.parametrize("recipe", ["fine-tune", "lora"])
def test_streaming_gives_both_recipes_the_same_rule(folder, tmp_path, recipe):
    options = "--algorithm streaming --base-lr 0.01 --emulated-step-seconds 1".split()
    settings = settings_for(folder, save_chats(tmp_path / "a.jsonl"), *options, recipe=recipe)

    def body(communicator):
        workload = workload_for(settings, communicator.rank, 2)
        return choose_algorithm(settings, communicator, workload, workload.build_model()).candidate

    chosen, _ = simulated_cluster(ClusterModel(2, 1e4, latency_seconds=1e-3, step_seconds=1.0)).run(body)
    assert chosen.settings["outer"] == "scaled"


def test_hosts_with_different_weights_are_refused(folder, tmp_path):
    data, folders = save_chats(tmp_path / "a.jsonl"), [folder, save_model(tmp_path / "other", seed=1)]

    def body(communicator):
        settings = settings_for(folders[communicator.rank], data)
        with pytest.raises(AgreedError, match="checksum of the pretrained weights"):
            open_same_data(communicator, lambda: workload_for(settings, communicator.rank, 2))

    SimulatedCluster(2).run(body)


@pytest.mark.slow_except("llama-lora")
@pytest.mark.parametrize(("kind", "recipe"), [("llama", "lora"), ("gpt2", "lora"), ("gpt2", "fine-tune")])
def test_a_resumed_run_is_loaded_by_from_pretrained_and_sends_no_pretrained_weight(kind, recipe, tmp_path):
    base, data = save_model(tmp_path / "base", kind), save_chats(tmp_path / "a.jsonl")
    options = ["--algorithm", "allreduce", "--base-lr", "0.02", "--warmup-steps", "0"]
    settings, broadcast_bytes = settings_for(base, data, *options, recipe=recipe), []

    def run(settings):
        def body(communicator):
            broadcast = communicator.broadcast
            communicator.broadcast = lambda buffer, name: (
                broadcast_bytes.append((name, buffer.nbytes)),
                broadcast(buffer, name),
            )
            loop = build(settings, communicator, tmp_path)
            assert loop.run()
            return loop

        return SimulatedCluster(2).run(body)[0]

    run(settings)
    loop = run(replace(settings, resume=True, training=replace(settings.training, epochs=2.0)))
    assert loop.resumed_from_samples > 0
    if recipe == "lora":
        adapter_bytes = 4 * loop.algorithm.parameters.num_elements
        assert all(size <= adapter_bytes + 200 for _, size in broadcast_bytes)  # Rotary frequencies
        assert all("lora_" in name for name in torch.load(loop.run_directory.model_pt))
    assert not [name for name, _ in broadcast_bytes if name.startswith("initial") and name != "initial.small"]
    tokens = torch.arange(1, 30)[None]
    saved, before = (
        AutoModelForCausalLM.from_pretrained(each) for each in (loop.run_directory.exported_model, base)
    )
    torch.testing.assert_close(saved(tokens).logits, loop.model.eval()(tokens))
    assert not torch.allclose(saved(tokens).logits, before(tokens).logits, atol=1e-2)
    assert AutoTokenizer.from_pretrained(loop.run_directory.exported_model).chat_template == PLAIN_TEMPLATE
