"""The chunked loss, packing, gradient checkpointing and QLoRA give the right gradients and a model that loads."""

import copy

import numpy as np
import pytest
import torch
from slow_cases import slow
from small_loop import build
from tiny_pretrained import save_chats, save_model
from transformers import AutoConfig, AutoModelForCausalLM

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training import memory
from pushreduce.research.training.model import initial_model
from pushreduce.research.training.settings.command_line import parse
from pushreduce.workloads import build_workload
from pushreduce.workloads.batches import Request
from pushreduce.workloads.fine_tuning import chunked_loss
from pushreduce.workloads.fine_tuning.causal_model import CausalModel

SIZE = {
    "vocab_size": 32,
    "hidden_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "pad_token_id": 0,
}
LAYERS = {"intermediate_size": 16, "num_key_value_heads": 1, "head_dim": 8}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = save_model(tmp_path_factory.mktemp("run") / "llama")
    save_chats(path.parent / "a.jsonl")
    return path


def set_up(folder, options, recipe="fine-tune", data=None):
    data = data or folder.parent / "a.jsonl"
    settings = parse([*f"--recipe {recipe} --model {folder} --data-dir {data} {options}".split()])
    return settings, build_workload(settings.data, settings.of_workload, seed=0, rank=0, size=1)


def gradients_of(model, loss):
    return [
        loss.detach(),
        *torch.autograd.grad(3 * loss, [each for each in model.parameters() if each.requires_grad]),
    ]


@pytest.mark.parametrize(
    ("kind", "options", "is_chunked"),
    [
        ("gemma2", LAYERS | {"final_logit_softcapping": 0.1}, True),
        slow("gpt2", {}, True),
        slow("cohere", LAYERS, True),
        slow("granite", LAYERS | {"logits_scaling": 8.0}, True),
        slow("phi", {"intermediate_size": 16}, True),
        slow("llama", LAYERS | {"logit_scale": 1.01}, False),  # It has no effect on this model.
        slow("bert", {"intermediate_size": 16, "is_decoder": True}, False),  # Its head has further layers.
    ],
)
def test_the_chunked_loss_has_the_gradients_of_the_whole_one(kind, options, is_chunked, monkeypatch):
    monkeypatch.setattr(chunked_loss, "_LOGITS_PER_CHUNK", 5 * 32)
    whole = CausalModel(AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **SIZE, **options)))
    chunked = copy.deepcopy(whole.double().eval())
    chunked.has_chunked_loss = chunked.can_chunk_loss()
    assert chunked.has_chunked_loss == is_chunked
    tokens = torch.arange(1, 25).view(2, 12)
    targets = (tokens + 3).where(tokens % 4 > 0, -100)
    expected = gradients_of(whole, whole(tokens, targets, None, 0.1))
    for places in (None, (targets.flatten() >= 0).nonzero()[:, 0]):
        torch.testing.assert_close(gradients_of(chunked, chunked(tokens, targets, places, 0.1)), expected)


@pytest.mark.parametrize("precision", [torch.bfloat16, slow(torch.float16)])
def test_the_chunks_gradients_are_summed_in_float32_under_autocast(precision, monkeypatch):
    monkeypatch.setattr(chunked_loss, "_LOGITS_PER_CHUNK", 1)
    weight = torch.ones(1, 1, requires_grad=True)
    hidden, targets = (
        torch.ones(3001, 1, requires_grad=True),
        torch.zeros(3001),
    )  # 16 bits cannot count so far.

    def loss_of(rows, _, matrix):
        assert matrix.dtype == precision
        return torch.nn.functional.linear(rows, matrix).float().sum()

    with torch.autocast("cpu", precision):
        loss = chunked_loss.summed_loss(loss_of, hidden, targets, [weight])
    loss.backward()
    assert (loss.item(), weight.grad.item(), hidden.grad.sum().item()) == (3001, 3001, 3001)


@pytest.mark.parametrize("option", ["--packing", "--gradient-checkpointing"])
@pytest.mark.parametrize("recipe", ["fine-tune", slow("lora")])
def test_an_option_leaves_the_gradient_of_an_epoch_as_it_is(option, recipe, folder):
    results, sizes = [], []
    for each in ("", option):
        settings, workload = set_up(folder, f"--sequence-length 128 --dtype float64 {each}", recipe)
        model = initial_model(settings, workload, torch.device("cpu"))
        batch = workload._whole[Request(np.arange(workload.num_train_samples), None)].batch
        results.append(gradients_of(model, workload.loss(model, batch)))
        sizes.append(workload.num_train_samples)
    torch.testing.assert_close(*results, rtol=1e-5, atol=1e-7)
    assert (sizes[1] < sizes[0] / 2) == (option == "--packing")


@pytest.mark.slow
def test_a_model_whose_packed_chats_would_see_each_other_is_refused(folder, tmp_path):
    with pytest.raises(ValueError, match="add --no-packing"):
        set_up(save_model(tmp_path, "bloom"), "--packing", data=folder.parent / "a.jsonl")


@pytest.mark.slow
@pytest.mark.parametrize(("recipe", "tolerance"), [("lora", 1e-5), ("qlora", 0.15)])
def test_a_run_resumes_and_its_merged_model_equals_the_one_with_adapters(recipe, tolerance, folder, tmp_path):
    options = "--learning-rate 0.02 --warmup-steps 0 --lora-alpha 8 --lora-target-modules v_proj,down_proj"

    def run(more):
        settings, _ = set_up(
            folder, f"{options} --algorithm allreduce --run-dir {tmp_path}/run {more}", recipe
        )

        def body(communicator):
            loop = build(settings, communicator, tmp_path)
            assert loop.run()
            return loop

        loop = SimulatedCluster(2).run(body)[0]
        return loop, AutoModelForCausalLM.from_pretrained(loop.run_directory.exported_model)

    tokens = torch.arange(1, 30)[None]
    loop, adapted = run("")
    names = list(torch.load(loop.run_directory.model_pt))
    assert [name.split(".")[-4] for name in names] == ["v_proj"] * 2 + ["down_proj"] * 2
    assert any(each.dtype == torch.uint8 for each in loop.model.parameters()) == (recipe == "qlora")
    expected = adapted(tokens).logits
    torch.testing.assert_close(loop.model.eval()(tokens), expected, rtol=0, atol=tolerance)
    assert not torch.allclose(expected, AutoModelForCausalLM.from_pretrained(folder)(tokens).logits, atol=0.3)
    loop.run_directory.save_settings(loop.settings)
    loop, merged = run("--auto-resume --merge-adapters")
    assert not any("lora" in name for name in merged.state_dict())
    torch.testing.assert_close(merged(tokens).logits, expected, rtol=0, atol=1e-4)


@pytest.mark.slow
def test_a_misspelt_target_is_refused(folder):
    with pytest.raises(ValueError, match=r"has qproj, but the model has no such layer: use .*q_proj"):
        set_up(folder, "--lora-target-modules v_proj qproj", "lora")[1].build_model()


@pytest.mark.slow
def test_an_adapter_on_tied_weights_is_not_merged(folder, tmp_path):
    options, data = "--lora-target-modules wte --merge-adapters", folder.parent / "a.jsonl"
    with pytest.raises(ValueError, match="cannot be merged"):
        set_up(save_model(tmp_path, "gpt2"), options, "lora", data)[1].build_model()


@pytest.mark.slow
def test_an_evaluation_leaves_the_gradients_in_4_bits_alone_on_any_cpu(folder, monkeypatch):
    monkeypatch.setattr("bitsandbytes.nn.modules.has_avx512bf16", lambda: True, raising=False)
    settings, workload = set_up(folder, "", "qlora")
    model, batch = initial_model(settings, workload, torch.device("cpu")), workload.largest_batch()
    expected = gradients_of(model, workload.loss(model, batch))
    workload.score(model.eval(), batch)
    torch.testing.assert_close(gradients_of(model, workload.loss(model.train(), batch)), expected)


def test_checkpointing_is_refused_where_a_cpu_only_imitates_16_bits(folder, monkeypatch):
    monkeypatch.setattr("pushreduce.torch_private.cpu_supports", lambda _: False)
    with pytest.raises(ValueError, match="add --no-gradient-checkpointing"):
        initial_model(*set_up(folder, "--gradient-checkpointing --autocast bfloat16"), torch.device("cpu"))


def test_a_job_that_does_not_fit_is_told_the_options_that_it_lacks(folder, monkeypatch):
    settings, workload = set_up(folder, "--gradient-checkpointing", "lora")
    model, state = workload.build_model(), torch.get_rng_state()
    memory.try_largest_batch(settings, workload, model)
    assert torch.equal(torch.get_rng_state(), state)
    assert all(each.grad is None for each in model.parameters())

    def loss(_, batch):
        assert batch.inputs.shape == (4, max(len(tokens) for tokens, _ in workload._whole.examples) - 1)
        raise torch.OutOfMemoryError

    monkeypatch.setattr(workload, "loss", loss)
    with pytest.raises(ValueError, match=r"does not fit.*--batch-size-per-rank.*--load-in-4bit") as raised:
        memory.try_largest_batch(settings, workload, model)
    assert "--gradient-checkpointing" not in str(raised.value)
