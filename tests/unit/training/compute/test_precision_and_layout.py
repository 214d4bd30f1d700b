"""Tests autocast, the channels-last memory format and torch.compile with every algorithm."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from slow_cases import slow_except
from small_loop import SETTINGS, build

from pushreduce import algorithms
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.compute.autocast import RoundedProducts
from pushreduce.research.training.schedule import build_optimizer
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.research.training.settings.run import check, run_settings
from pushreduce.research.training.settings.training import EmulationSettings, TrainingSettings


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_rounded_products_give_the_results_and_gradients_of_torchs_autocast(dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    layer, x, slope = torch.nn.Linear(32, 32), torch.randn(16, 32, requires_grad=True), torch.randn(16, 32)

    def compute(mode):
        with torch.autocast("cpu", dtype), mode:
            y = layer(x)
        return y, *torch.autograd.grad((y * slope).sum(), (x, layer.weight))

    for ours, torchs in zip(compute(RoundedProducts()), compute(nullcontext()), strict=True):
        assert ours.dtype == torchs.dtype
        # A different order of summation may round differently. Without rounded inputs, about half the values would
        # differ.
        assert (ours == torchs).float().mean() > 0.97


@pytest.mark.parametrize(("dtype", "is_enabled"), [(torch.float32, False), (torch.float64, True)])
def test_rounded_products_skip_the_arguments_that_autocast_skips(
    dtype: torch.dtype, is_enabled: bool
) -> None:
    layer, x = torch.nn.Linear(4, 4, dtype=dtype), torch.randn(2, 4, dtype=dtype)
    with RoundedProducts(), torch.autocast("cpu", enabled=is_enabled):
        y = layer(x)
    assert torch.equal(y, layer(x))


def test_rounded_products_of_convolutions_and_masked_attention() -> None:
    torch.manual_seed(0)
    layer, x, mask = torch.nn.Conv2d(2, 2, 3), torch.randn(3, 2, 8, 8), torch.ones(6, 6).tril().bool()

    def compute(mode):
        with torch.autocast("cpu", torch.bfloat16), mode:
            y = layer(x)
            return torch.nn.functional.scaled_dot_product_attention(y, y, y, attn_mask=mask)

    torch.testing.assert_close(compute(RoundedProducts()), compute(nullcontext()), atol=0.02, rtol=0.02)


def test_a_compiler_gets_no_casts_that_it_would_drop() -> None:
    calls = []

    def backend(graph, inputs):
        calls.extend(node.target for node in graph.graph.nodes if node.op.startswith("call"))
        return graph

    with torch.autocast("cpu", torch.bfloat16), RoundedProducts():
        torch.compile(torch.nn.Linear(4, 4), backend=backend)(torch.randn(2, 4))
    assert calls == [torch.nn.functional.linear]


@pytest.mark.parametrize("name", slow_except(algorithms.specs(), "allreduce", "lasgd", "sgp"))
def test_autocast_computes_in_bfloat16_and_keeps_float32_parameters(tmp_path: Path, name: str) -> None:
    training = replace(SETTINGS.training, autocast="bfloat16")

    def body(communicator):
        loop = build(replace(SETTINGS, algorithm=name, training=training), communicator, tmp_path)
        types = set()
        loop.model.register_forward_hook(lambda module, inputs, output: types.add(output.dtype))
        assert loop.run()
        return types, {p.dtype for p in loop.model.parameters()}

    for types, parameters in SimulatedCluster(2).run(body):
        assert types == {torch.bfloat16}, "evaluations too"
        assert parameters == {torch.float32}


@pytest.mark.parametrize("name", slow_except(algorithms.specs(), "allreduce", "lasgd", "sgp"))
def test_an_overflow_on_one_rank_skips_a_step_and_the_ranks_stay_in_sync(tmp_path: Path, name: str) -> None:
    training = replace(SETTINGS.training, autocast="float16")

    def body(communicator):
        loop = build(replace(SETTINGS, algorithm=name, training=training), communicator, tmp_path)
        loss_of = loop.workload.loss

        def poisoned(model, batch):
            loss = loss_of(model, batch)
            is_poisoned = communicator.rank == 1 and loop.num_steps == 10
            return loss * 1e37 if is_poisoned else loss  # This is finite, but overflows when it is scaled.

        loop.workload.loss = poisoned
        assert loop.run()
        with loop.algorithm.consensus():
            consensus = torch.cat([p.detach().flatten() for p in loop.model.parameters()]).clone()
        return consensus, loop.scaler.get_scale()

    results = SimulatedCluster(2).run(body)
    scales = [scale for _, scale in results]
    assert results[0][0].isfinite().all()
    torch.testing.assert_close(results[0][0], results[1][0], rtol=0, atol=0)
    assert scales[1] <= 2.0**15  # The scale starts at 2^16.
    assert name != "allreduce" or scales[0] == scales[1]


@pytest.mark.parametrize("optimizer", ["sgd", "adam", "adamw"])
def test_a_first_step_that_overflows_leaves_no_trace_in_the_optimizer(monkeypatch, optimizer: str) -> None:
    """The fused SGD of torch leaves its momentum buffers uninitialised if it skips the first step."""
    empty_like = torch.empty_like
    monkeypatch.setattr(torch, "empty_like", lambda *a, **k: empty_like(*a, **k).fill_(7.0))

    def train(gradients: list[float]) -> torch.Tensor:
        model = torch.nn.Linear(2, 1, bias=False)
        torch.nn.init.ones_(model.weight)
        made = build_optimizer(OptimizerSettings(optimizer=optimizer), model, takes_scaler=True)
        scaler = torch.amp.GradScaler("cpu")
        for gradient in gradients:
            scaler.scale(torch.zeros(()))
            model.weight.grad = torch.full_like(model.weight, gradient * scaler.get_scale())
            scaler.unscale_(made)
            scaler.step(made)
            scaler.update()
        return model.weight.detach()

    torch.testing.assert_close(train([float("inf"), 0.5]), train([0.5]), rtol=0, atol=0)


def test_images_and_weights_have_their_channels_last(tmp_path: Path) -> None:
    training = replace(SETTINGS.training, channels_last=True)
    settings = replace(SETTINGS, training=training, data=replace(SETTINGS.data, model="cnn"))

    def body(communicator):
        loop = build(settings, communicator, tmp_path)
        kernels = [p for p in loop.model.parameters() if p.dim() == 4]
        for tensor in (*kernels, next(loop.batches).inputs):
            assert tensor.is_contiguous(memory_format=torch.channels_last)
        assert loop.run()

    SimulatedCluster(2).run(body)
    other = replace(settings, resume=True, training=replace(training, channels_last=False))
    with pytest.raises(ValueError, match="was saved with --channels-last"):
        SimulatedCluster(2).run(lambda communicator: build(other, communicator, tmp_path))


def test_channels_last_is_refused_where_nothing_has_channels(tmp_path: Path) -> None:
    settings = replace(SETTINGS, training=replace(SETTINGS.training, channels_last=True))
    with pytest.raises(ValueError, match="mlp has no 2D convolutions"):
        SimulatedCluster(1).run(lambda communicator: build(settings, communicator, tmp_path))


@pytest.mark.slow_except("lasgd")
@pytest.mark.parametrize("name", slow_except(algorithms.specs(), "allreduce", "lasgd"))
def test_a_compiled_model_trains_like_an_uncompiled_one(tmp_path: Path, monkeypatch, name: str) -> None:
    """Code generation takes a minute and is skipped. The captured graph is the same."""
    compile_in_place = torch.nn.Module.compile
    monkeypatch.setattr(torch.nn.Module, "compile", lambda model: compile_in_place(model, backend="eager"))

    def train(compiled: bool) -> torch.Tensor:
        training = replace(SETTINGS.training, compile=compiled)

        def body(communicator):
            loop = build(
                replace(SETTINGS, algorithm=name, training=training),
                communicator,
                tmp_path / str(compiled),
            )
            assert loop.run()
            return torch.cat([p.detach().flatten() for p in loop.model.parameters()]).clone()

        return SimulatedCluster(2).run(body)[0]

    torch.testing.assert_close(train(True), train(False))


def test_settings_that_contradict_each_other_are_refused() -> None:
    with pytest.raises(ValueError, match="--autocast float16 skips"):
        check(run_settings(trace=True, training=TrainingSettings(autocast="float16")))
    emulation = EmulationSettings(emulated_step_seconds=0.1)
    with pytest.raises(ValueError, match="add --no-compile"):
        check(run_settings(emulation=emulation, training=TrainingSettings(compile=True)))


def test_autocast_is_refused_unless_parameters_are_float32() -> None:
    with pytest.raises(ValueError, match="--autocast bfloat16 needs float32 parameters"):
        check(run_settings(training=TrainingSettings(autocast="bfloat16", dtype="float64")))
