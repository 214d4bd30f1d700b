"""Scenarios for Transformers' Trainer, peft, TRL and Accelerate. They share a program as their imports are slow."""

from contextlib import nullcontext
from unittest import mock

import datasets
import hugging_face as hf
import peft
import pytest
import sides
import torch
import transformers
import trl
from accelerate import Accelerator, DistributedType
from accelerate.utils import ProjectConfiguration
from safetensors.torch import load_file
from sides import RANK, SIZE, assert_same_on_all_ranks, compared, gather, only_pushreduce, supported, weights
from torch import nn
from torch.utils.data import DataLoader

import pushreduce
from pushreduce import algorithms
from pushreduce.communication.interface.errors import UsageError
from pushreduce.integrations import transformers as integration
from pushreduce.optimizer.guards.ddp import PassiveDDP


def algorithm_of(side):
    return None if side.is_ddp else side.keywords


def assert_equal(first, second):
    torch.testing.assert_close(first, second, rtol=0, atol=0)


# -- the Trainer against DDP ---------------------------------------------------------------------------------------


@compared
def language_model_with_checkpoints(side):
    """Covers accumulation with a shorter last step, clipping, tied weights, token counts, resuming and a second
    train().
    """

    def make(name):
        return hf.trainer_of(
            side.folder / name,
            algorithm_of(side),
            hf.llama(tie_word_embeddings=True, attention_dropout=0.1),
            given={"train_dataset": hf.lines(10 * SIZE - 1)},
            num_train_epochs=2,
            gradient_accumulation_steps=2,
            gradient_checkpointing=True,
            max_grad_norm=0.5,
            weight_decay=0.1,
            warmup_steps=1,
            lr_scheduler_type="cosine",
            include_num_input_tokens_seen="all",
            eval_strategy="epoch",
            eval_on_start=True,
            save_steps=2,
            save_total_limit=2,
        )

    trainer = make("whole")
    trainer.train()
    assert side.is_ddp != isinstance(trainer.model_wrapped, PassiveDDP)
    trainer.save_model(side.folder / "final")
    trainer.save_state()
    results = {"whole": hf.outcome(trainer), "files": hf.saved_files(side.folder)}
    resumed = make("resumed")
    resumed.train(resume_from_checkpoint=str(side.folder / "whole" / "checkpoint-4"))
    results["resumed"] = hf.outcome(resumed)
    trainer.args.num_train_epochs = 1
    trainer.train()
    return results | {"second": hf.outcome(trainer)}


@compared
def classifier_with_own_optimizer(side):
    """Covers the callback form with metrics, early stopping, the best model, a metric-driven schedule and predict()."""
    model = hf.llama(transformers.LlamaForSequenceClassification)
    data = [{"input_ids": each["input_ids"], "labels": each["input_ids"][-1] % 2} for each in hf.lines(31)]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    callbacks = [transformers.EarlyStoppingCallback(2, early_stopping_threshold=1.0)]
    if not side.is_ddp:
        optimizer = pushreduce.DistributedOptimizer(optimizer, model, **side.keywords)
        callbacks.append(integration.PushReduceCallback())
    trainer = hf.trainer_of(
        side.folder,
        None,
        model,
        given={
            "train_dataset": data[:20],
            "eval_dataset": data[20:],
            "optimizers": (optimizer, None),
            "callbacks": callbacks,
            "compute_metrics": lambda each: {
                "top": float(each.predictions.max()),
                "count": len(each.label_ids),
            },
        },
        max_steps=20,
        eval_strategy="steps",
        eval_steps=2,
        save_steps=2,
        load_best_model_at_end=True,
        metric_for_best_model="top",
        greater_is_better=False,
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"patience": 0},
    )
    trainer.train()
    assert trainer.state.best_global_step < trainer.state.global_step < 20
    predictions = torch.as_tensor(trainer.predict(data).predictions)
    return hf.outcome(trainer) | {"predictions": predictions, "files": hf.saved_files(side.folder)}


@compared
def lora_on_a_stream(side):
    """Covers peft with an iterable data set, re-entrant gradient checkpointing and loading the best adapter."""
    model = peft.get_peft_model(hf.llama(), peft.LoraConfig(r=2, task_type="CAUSAL_LM"))
    model.enable_input_require_grads()  # Transformers 4 leaves this to the script.
    trainer = hf.trainer_of(
        side.folder,
        algorithm_of(side),
        model,
        given={
            "train_dataset": hf.Stream(hf.lines(6 * SIZE)),
            "eval_dataset": hf.Stream(hf.lines(7, seed=1)),
        },
        max_steps=4,
        gradient_checkpointing=True,
        gradient_checkpointing_kwargs={"use_reentrant": True},
        ddp_find_unused_parameters=False,
        eval_strategy="steps",
        eval_steps=2,
        save_strategy="best",
        metric_for_best_model="loss",
        load_best_model_at_end=True,
    )
    trainer.train()
    return hf.outcome(trainer) | {"files": hf.saved_files(side.folder)}


def sft_trainer(folder, algorithm, **options):
    data = datasets.Dataset.from_list(
        [{"input_ids": each["input_ids"][index % 4 :].tolist()} for index, each in enumerate(hf.lines(24))]
    )
    trainer = trl.SFTTrainer(
        hf.llama(),
        trl.SFTConfig(
            str(folder), gradient_checkpointing_kwargs={"use_reentrant": False}, **hf.OPTIONS | options
        ),
        train_dataset=data,
        eval_dataset=data.select(range(6)),
        processing_class=hf.tokenizer(),
        peft_config=peft.LoraConfig(r=2, task_type="CAUSAL_LM"),
    )
    return hf.finished(trainer, algorithm)


@compared
def supervised_fine_tuning(side):
    """SFTTrainer creates the adapter itself. It trains in bf16, and resumes from its latest checkpoint."""
    options = {"bf16": True, "gradient_accumulation_steps": 2, "save_steps": 2, "eval_strategy": "epoch"}
    sft_trainer(side.folder, algorithm_of(side), max_steps=2, **options).train()
    torch.distributed.barrier()
    trainer = sft_trainer(side.folder, algorithm_of(side), max_steps=4, **options)
    trainer.train(resume_from_checkpoint=True)
    return hf.outcome(trainer) | {"files": hf.saved_files(side.folder), "tolerance": 2e-4}


# -- the Trainer under other algorithms ----------------------------------------------------------------------------


class Watcher(transformers.TrainerCallback):
    """Requests an extra checkpoint at step 3, saves the model at step 5, and records the weights that are evaluated."""

    def __init__(self):
        self.trainer, self.evaluated, self.gradients = None, {}, {}

    def on_pre_optimizer_step(self, args, state, control, model, **_):
        self.gradients[state.global_step] = model.lm_head.weight.grad.clone()

    def on_step_end(self, args, state, control, **_):
        if state.global_step == 3:
            control.should_save = control.should_evaluate = True
        if state.global_step == 5:
            self.trainer.save_model(f"{args.output_dir}/by_hand")
            self.trainer.evaluate()

    def on_evaluate(self, args, state, control, model, **_):
        assert_same_on_all_ranks(model)
        self.evaluated[state.global_step] = weights(model)


@only_pushreduce
def trainer_evaluates_and_saves_the_consensus(side):
    for algorithm in supported(["lasgd", "sgp", "easgd", "pipesgd"]):
        folder, watcher = side.folder / algorithm, Watcher()
        options = {"max_steps": 6, "eval_strategy": "steps", "eval_steps": 2, "save_steps": 2}
        best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
        watcher.trainer = trainer = hf.trainer_of(
            folder, algorithm, hf.llama(), given={"callbacks": [watcher]}, **options, **best
        )
        trainer.train()
        assert list(watcher.evaluated) == [2, 3, 4, 5, 6]
        assert_equal(weights(trainer.model), watcher.evaluated[trainer.state.best_global_step])
        for step in (2, 3, 4, 6):
            assert_equal(load_file(folder / f"checkpoint-{step}/model.safetensors"), watcher.evaluated[step])
        assert not torch.equal(*gather(watcher.gradients[1])), "DDP must not average the gradients as well"
        if algorithm != "pipesgd":  # its replicas are identical, so it saves without draining
            torch.testing.assert_close(load_file(folder / "by_hand/model.safetensors"), watcher.evaluated[5])

        # At a learning rate of zero, a resumed run must stay at the weights of its checkpoint.
        resumed = hf.trainer_of(folder / "resumed", algorithm, hf.llama(), max_steps=4, save_strategy="no")
        resumed.create_optimizer().register_step_pre_hook(set_rate_to_zero)
        resumed.train(resume_from_checkpoint=str(folder / "checkpoint-2"))
        assert resumed.state.global_step == 4
        torch.testing.assert_close(weights(resumed.model), watcher.evaluated[2])


def set_rate_to_zero(optimizer, *_):
    for group in optimizer.param_groups:
        group["lr"] = 0.0


@only_pushreduce
def logging_does_not_change_training(side):
    for algorithm in ("localsgd", "pipesgd"):
        results = []
        for logging in ({"logging_strategy": "no"}, {"include_num_input_tokens_seen": "all"}):
            trainer = hf.trainer_of(
                side.folder, algorithm, hf.llama(), max_steps=5, save_strategy="no", **logging
            )
            trainer.train()
            assert_same_on_all_ranks(trainer.model)
            results.append(weights(trainer.model))
        assert_equal(*results)


@only_pushreduce
def auto_resumes_with_a_stored_choice(side):
    def train(name, algorithm, start=None):
        options = {"max_steps": 16, "save_steps": 8, "gradient_accumulation_steps": 2, "warmup_steps": 7}
        trainer = hf.trainer_of(side.folder / name, algorithm, hf.llama(), **options)
        trainer.train(resume_from_checkpoint=start)
        assert_same_on_all_ranks(trainer.model)
        trainer.accelerator.wait_for_everyone()  # Rank 0 writes the checkpoint.
        saved = side.folder / name / "checkpoint-16"
        assert_equal(load_file(saved / "model.safetensors"), weights(trainer.model))
        return trainer.optimizer.optimizer.name

    assert train("slow", "streaming") == "localsgd"
    assert train("resumed", "auto", start=str(side.folder / "slow" / "checkpoint-8")) == "localsgd"
    assert train("fast", "auto") == "allreduce"


@only_pushreduce
def ranks_end_with_one_adapter(side):
    trainer = sft_trainer(side.folder, "lasgd", max_steps=2, bf16=False, save_strategy="no")
    for _ in range(2):
        before = weights(trainer.model)
        trainer.train()
        assert_same_on_all_ranks(trainer.model)
        assert any(not torch.equal(value, before[name]) for name, value in weights(trainer.model).items())


@only_pushreduce
def own_data_weights_tokens_as_ddp_does(side):
    """Uses pushreduce's `TrainingArguments`. Rank 1 has data for a second step, which it takes alone."""
    data, reference = hf.lines(12), hf.llama()
    for each in data:  # Transformers 4 counts a first label, although nothing predicts it.
        each["labels"][0] = -100
    plain = torch.optim.SGD(reference.parameters(), lr=0.1)
    for batch in (data[:8], data[8:]):
        plain.zero_grad()
        reference(**torch.utils.data.default_collate(batch)).loss.backward()
        nn.utils.clip_grad_norm_(reference.parameters(), 0.5)
        plain.step()
    options = {"gradient_accumulation_steps": 2, "max_grad_norm": 0.5, "lr_scheduler_type": "constant"}
    options |= {"optim": "sgd", "learning_rate": 0.1}
    arguments = integration.TrainingArguments(
        str(side.folder), num_train_epochs=1, save_strategy="no", **hf.OPTIONS | options
    )
    trainer = transformers.Trainer(hf.llama(), arguments, train_dataset=data[4:] if RANK else data[:4])
    trainer._get_train_sampler = torch.utils.data.SequentialSampler
    hf.finished(trainer, "allreduce").train()
    torch.testing.assert_close(weights(trainer.model), weights(reference))


@only_pushreduce
def own_data_is_scored_as_a_whole_after_training(side):
    data = [{"input_ids": each["input_ids"], "labels": each["input_ids"]} for each in hf.lines(12)]
    share = data[4:] if RANK else data[:4]
    for held_out in (share, {"first": share}, hf.Stream(share), data):
        arguments = integration.TrainingArguments(
            str(side.folder), max_steps=1, save_strategy="no", **hf.OPTIONS
        )
        trainer = transformers.Trainer(hf.llama(), arguments, train_dataset=share, eval_dataset=held_out)
        hf.finished(trainer, "lasgd").train()
        # Versions of Transformers count the tokens differently, so the reference is its own score of all the data.
        expected = pytest.approx(trainer.evaluate(list(data))["eval_loss"], rel=1e-5)
        name = "eval_first_loss" if isinstance(held_out, dict) else "eval_loss"
        if isinstance(held_out, hf.Stream):  # It cannot be compared, and rank 0 may be scoring it alone.
            with pytest.warns(UserWarning, match="only the data that this rank") if RANK else nullcontext():
                assert trainer.evaluate()[name] != expected
        elif RANK == 0 or held_out is not data:
            assert trainer.evaluate()[name] == expected
            assert trainer.state.log_history[-1][name] == expected
        if RANK == 0:  # One rank may still score a whole data set alone.
            assert trainer.evaluate(list(data))["eval_loss"] == expected
        else:
            with pytest.warns(UserWarning, match="only the data that this rank"):
                trainer.predict(share)


@only_pushreduce
def wrong_set_ups_are_refused(side):
    def with_wrapped_optimizer(*callbacks, **options):
        model = hf.llama()
        optimizer = pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
        given = {"optimizers": (optimizer, None), "callbacks": list(callbacks)}
        return hf.trainer_of(side.folder, None, model, given=given, **options)

    with pytest.raises(UsageError, match="no PushReduceCallback"):
        with_wrapped_optimizer().train()
    with pytest.raises(UsageError, match="distributed already"):
        integration.distribute(with_wrapped_optimizer())
    with pytest.raises(UsageError, match="not a DistributedOptimizer"):
        hf.trainer_of(
            side.folder, None, hf.llama(), given={"callbacks": [integration.PushReduceCallback()]}
        ).train()
    for kind, name in ((DistributedType.FSDP, "FSDP"), (DistributedType.DEEPSPEED, "DeepSpeed")):
        trainer = hf.trainer_of(side.folder, None, hf.llama())
        with mock.patch.object(Accelerator, "distributed_type", kind), pytest.raises(UsageError, match=name):
            integration.distribute(trainer)
    hf.reset_accelerate()
    if Accelerator().num_processes > 1:  # On GPUs, and in version 1.10, it sees all ranks without being told.
        return
    with pytest.raises(UsageError, match="sees 1 of 2 ranks"):
        hf.trainer_of(side.folder, "lasgd", hf.llama(), use_cpu=False)
    with pytest.raises(UsageError, match="sees 1 of 2 ranks"):
        with_wrapped_optimizer(integration.PushReduceCallback(), use_cpu=False).train()
    hf.reset_accelerate()
    accelerator = Accelerator()
    model = accelerator.prepare(hf.mlp())
    optimizer = pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
    with pytest.raises(UsageError, match="sees 1 of 2 ranks"):
        accelerator.prepare(optimizer)
    with pytest.raises(UsageError, match="sees 1 of 2 ranks"):
        accelerator.backward(model(torch.ones(6)).sum())


# -- Accelerate ----------------------------------------------------------------------------------------------------


class Loop:
    """A usual Accelerate script, under DDP if `algorithm` is None."""

    def __init__(self, folder, algorithm, *, limit=0.3, mixed_precision="no", **settings):
        hf.reset_accelerate()
        self.accelerator = Accelerator(
            cpu=True,
            gradient_accumulation_steps=2,
            mixed_precision=mixed_precision,
            project_config=ProjectConfiguration(str(folder), automatic_checkpoint_naming=True),
        )
        self.net, self.limit = hf.mlp(), limit
        self.own = torch.optim.SGD(self.net.parameters(), lr=0.3, momentum=0.9)
        if algorithm is not None:
            self.own = pushreduce.DistributedOptimizer(
                self.own, self.net, **hf.keywords_of(algorithm), **settings
            )
        self.consensus = nullcontext if algorithm is None else self.own.consensus
        self.model, self.optimizer, self.scheduler, self.loader, self.held_out = self.accelerator.prepare(
            self.net,
            self.own,
            torch.optim.lr_scheduler.ExponentialLR(self.own, 0.98),
            DataLoader(hf.points(20 * SIZE - 3), batch_size=4, shuffle=True),
            DataLoader(hf.points(11), batch_size=4),
        )

    def epoch(self):
        log = []
        for inputs, targets in self.loader:
            with self.accelerator.accumulate(self.model):
                loss = nn.functional.cross_entropy(self.model(inputs), targets)
                self.accelerator.backward(loss)
                log.append(self.accelerator.reduce(loss.detach(), "mean"))
                if self.accelerator.sync_gradients and self.limit is not None:
                    log.append(self.accelerator.clip_grad_norm_(self.model.parameters(), self.limit))
                self.optimizer.step()
                self.scheduler.step()
                self.optimizer.zero_grad()
        return [*log, self.scheduler.get_last_lr()]

    def predictions(self):
        with self.consensus(), torch.no_grad():
            return torch.cat([self.accelerator.gather_for_metrics(self.model(x)) for x, _ in self.held_out])

    def weights(self):
        with self.consensus():
            return weights(self.net)


@compared
def accelerate_loop(side):
    results = {}
    for precision in ("no", "bf16"):
        folder = side.folder / precision
        loop = Loop(folder, algorithm_of(side), mixed_precision=precision)
        steps = [loop.epoch(), loop.predictions()]
        loop.accelerator.save_state()
        steps += [loop.epoch(), loop.weights()]
        loop.accelerator.wait_for_everyone()
        loop.accelerator.load_state()
        steps += [loop.weights(), loop.epoch()]
        loop.accelerator.save_model(loop.model, folder / "model")
        resumed = Loop(folder, algorithm_of(side), mixed_precision=precision)
        resumed.accelerator.load_state()
        steps += [resumed.epoch(), resumed.weights(), hf.saved_files(folder)]
        results[precision] = {"steps": steps, "tolerance": 2e-5 if precision == "no" else 5e-3}
    return results


@only_pushreduce
def accelerate_saves_and_loads_during_training(side):
    for algorithm in supported(algorithms.specs()):
        loop = Loop(side.folder / algorithm, algorithm)
        loop.epoch()
        loop.accelerator.save_state()  # outside consensus(), this is rank 0's own model
        with loop.consensus():
            assert_same_on_all_ranks(loop.net)
            saved = weights(loop.net)
            folder = loop.accelerator.save_state()
        loop.accelerator.wait_for_everyone()
        assert_equal(load_file(folder / "model.safetensors"), saved)
        for checkpoint in sorted(folder.parent.iterdir()):
            loop.epoch()
            loop.accelerator.load_state(checkpoint)
            torch.testing.assert_close(
                loop.weights(), load_file(checkpoint / "model.safetensors"), msg=algorithm
            )
        loop.epoch()
        assert not torch.equal(loop.weights()["0.weight"], saved["0.weight"])
        loop.own.close()


@only_pushreduce
def accelerate_clips_the_mean_gradient_of_pipesgd(side):
    results = []
    for options in ({"limit": 0.1}, {"limit": None, "max_grad_norm": 0.1}):
        loop = Loop(side.folder, "pipesgd", **options)
        loop.epoch()
        results.append(loop.weights())
    assert_equal(*results)


@only_pushreduce
def compression_reaches_the_algorithm(side):
    num_bytes = []
    for compression in ("none", "bfloat16"):
        loop = Loop(side.folder, "allreduce", compression=compression)
        loop.epoch()
        assert_same_on_all_ranks(loop.net)
        hf.reset_accelerate()
        options = {"settings": {"compression": compression}, "max_steps": 2, "save_strategy": "no"}
        trainer = hf.trainer_of(side.folder, "allreduce", hf.llama(), **options)
        trainer.train()
        assert_same_on_all_ranks(trainer.model)
        num_bytes.append(
            [each.algorithm.stats.bytes_sent for each in (loop.own, trainer.optimizer.optimizer)]
        )
    assert all(0 < compressed < 0.7 * full for full, compressed in zip(*num_bytes, strict=True))


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    datasets.disable_progress_bars()
    sides.main(between=hf.reset_accelerate)
