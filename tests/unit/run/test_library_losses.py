"""Every loss that `pushreduce run` splits without a check passes that check in float32, with all its metrics."""

import functools

import datasets
import pytest
import torch
import transformers
import trl
from accelerate.hooks import ModelHook, add_hook_to_module
from peft import LoraConfig
from tiny_pretrained import save_model

from pushreduce.gradients.splitting.equivalence_check import check_equivalence
from pushreduce.integrations.transformers_trainer.pass_logs import holding_back
from pushreduce.run.trainers.library_losses import DPO_LOSSES, LANGUAGE_MODELS, known_split

pytestmark = pytest.mark.slow
COMMON = {"use_cpu": True, "bf16": False, "report_to": [], "per_device_train_batch_size": 6}
ANSWERS = [f" {each}" + " indeed" * (each % 4) for each in range(6)]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return str(save_model(tmp_path_factory.mktemp("listed") / "model"))


def first_inputs(trainer):
    return next(iter(trainer.get_train_dataloader()))


def assert_split_passes_check(trainer):
    inputs = first_inputs(trainer)
    split = known_split(trainer, inputs)
    trainer.current_gradient_accumulation_steps = 1

    def run(rows):
        with holding_back(trainer, pytest.fail) as values:
            trainer.training_step(trainer.model, rows)
        return values

    verdict = check_equivalence(split.layout, inputs, run, trainer.model, [trainer])
    assert split.gradient in verdict.gradient, verdict
    assert split.values.keys() >= verdict.values.keys()
    assert all(split.values[name] in fits for name, fits in verdict.values.items()), verdict


def plain_trainer(model, tmp_path, kind=transformers.Trainer):
    tokens = torch.randint(3, 30, (6, 7))
    data = [
        {"input_ids": each, "labels": each.masked_fill(torch.arange(7) > row, -100)}
        for row, each in enumerate(tokens, 1)
    ]
    return kind(model, transformers.TrainingArguments(str(tmp_path), **COMMON), train_dataset=data)


def tiny(name, **settings):
    torch.manual_seed(0)
    kind = getattr(transformers, name)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {
        "num_key_value_heads": 2,
        "vocab_size": 30,
        "pad_token_id": 0,
        "bos_token_id": 1,
        "eos_token_id": 2,
    }
    return kind(kind.config_class(**sizes, **settings))


@pytest.mark.parametrize("name", LANGUAGE_MODELS)
def test_a_listed_model(name, tmp_path):
    assert_split_passes_check(plain_trainer(tiny(name), tmp_path))


def sft_trainer(folder, tmp_path, adapters=None, **options):
    data = datasets.Dataset.from_list([{"prompt": "say", "completion": each} for each in ANSWERS])
    arguments = trl.SFTConfig(str(tmp_path), **COMMON, **options)
    return trl.SFTTrainer(folder, arguments, train_dataset=data, peft_config=adapters)


@pytest.mark.parametrize("loss_type", ["nll", "dft"])
def test_supervised_fine_tuning(loss_type, folder, tmp_path):
    adapters = LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1)
    assert_split_passes_check(sft_trainer(folder, tmp_path, adapters, loss_type=loss_type))


def dpo_trainer(folder, tmp_path, *loss_types):
    pairs = zip(ANSWERS, [" no" * (1 + each % 3) for each in range(6)], strict=True)
    data = datasets.Dataset.from_list(
        [{"prompt": "say", "chosen": good, "rejected": bad} for good, bad in pairs]
    )
    arguments = trl.DPOConfig(str(tmp_path), **COMMON, loss_type=list(loss_types), label_smoothing=0.1)
    trainer = trl.DPOTrainer(folder, args=arguments, train_dataset=data)
    torch.manual_seed(0)
    for (
        each
    ) in trainer.model.parameters():  # All pairs have the same loss until the model leaves its reference.
        each.data += 0.2 * torch.randn_like(each)
    return trainer


@pytest.mark.parametrize("loss_type", DPO_LOSSES)
def test_a_listed_loss_of_dpo(loss_type, folder, tmp_path):
    assert_split_passes_check(dpo_trainer(folder, tmp_path, loss_type))


class Layer(torch.nn.Linear):
    """A script's own layer, which couples the rows."""

    def forward(self, inputs):
        return super().forward(inputs - inputs.mean(0))


@pytest.mark.parametrize(("kind", "is_listed"), [(torch.nn.Linear, True), (Layer, False)])
def test_a_layer_is_judged_through_the_hook_of_a_device_map(kind, is_listed, tmp_path):
    model = tiny("LlamaForCausalLM")
    model.lm_head = add_hook_to_module(kind(16, 30), ModelHook())
    trainer = plain_trainer(model, tmp_path)
    assert (known_split(trainer, first_inputs(trainer)) is not None) == is_listed


@pytest.mark.parametrize("register", ["register_full_backward_hook", "register_full_backward_pre_hook"])
def test_a_backward_hook_takes_a_model_off_the_list(register, tmp_path):
    model = tiny("LlamaForCausalLM")
    getattr(model.lm_head, register)(lambda _, gradients, *__: (gradients[0].clamp(-0.01, 0.01),))
    trainer = plain_trainer(model, tmp_path)
    assert known_split(trainer, first_inputs(trainer)) is None


def test_any_change_to_a_loss_takes_it_off_the_list(folder, tmp_path):
    class Subclass(transformers.Trainer):
        def training_step(self, *arguments):
            return super().training_step(*arguments)

    with_hook, with_layer, with_loss, with_wrapper = (tiny("LlamaForCausalLM") for _ in range(4))
    with_hook.lm_head.register_forward_pre_hook(lambda *_: None)
    with_wrapper.forward = functools.wraps(with_wrapper.forward)(lambda **_: None)
    with_layer.lm_head = Layer(16, 30)
    with_loss.loss_function = lambda *_, **__: None
    models = (
        with_hook,
        with_wrapper,
        with_layer,
        with_loss,
        tiny("MixtralForCausalLM", output_router_logits=True),
    )
    trainers = [
        *(plain_trainer(each, tmp_path) for each in models),
        plain_trainer(tiny("LlamaForCausalLM"), tmp_path, Subclass),
        dpo_trainer(folder, tmp_path, "sigmoid", "sft"),
        dpo_trainer(folder, tmp_path, "aot"),
    ]
    assert [known_split(each, first_inputs(each)) for each in trainers] == [None] * len(trainers)
