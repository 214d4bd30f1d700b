"""Compares hosts that shard the model with FSDP2 against hosts that do not, in scripts and in `train`, on CPU ranks."""

from __future__ import annotations

import json
import re
import shutil
import signal
from pathlib import Path

import numpy as np
import pytest
import run_files
import torch
from launch import ROOT, TRAIN, launched, python, run_command, start_command, under_cold_launcher
from slow_cases import slow

PROGRAMS = Path(__file__).parent / "sharded"
SCENARIOS = str(PROGRAMS / "scenarios.py")
ENVIRONMENT = {"PYTHONPATH": str(ROOT / "src")}
STREAMING = (
    "--algorithm localsgd --local-steps 4 --num-fragments 2 --staleness 2 --outer whitened --compression 4bit"
)
# The ranks have different numbers of validation batches, and the learning rate does not depend on the run's length.
DIGITS = "--dtype float64 --batch-size-per-rank 40 --schedule constant --warmup-epochs 0"


def command_on(hosts: str, *program: str) -> list[str]:
    """Returns the command for hosts with these numbers of ranks, such as "2,1"."""
    num_ranks = sum(map(int, hosts.split(",")))
    return launched(num_ranks, python(str(PROGRAMS / "as_hosts.py"), hosts, *program), "torchrun")


def succeed(command: list[str], cwd: Path) -> str:
    done = run_command(command, cwd=cwd, env=ENVIRONMENT, timeout_seconds=280)
    assert done.exit_code == 0, done.output
    return done.output


def train(hosts: str, options: str, cwd: Path) -> str:
    return succeed(command_on(hosts, str(TRAIN), *options.split()), cwd)


def distance(first: dict[str, torch.Tensor], second: dict[str, torch.Tensor]) -> float:
    assert list(first) == list(second)
    assert all(type(each) is torch.Tensor for each in (*first.values(), *second.values()))
    assert [each.shape for each in first.values()] == [each.shape for each in second.values()]
    return max(float((first[name] - second[name]).abs().max()) for name in first)


def compare_runs(hosts: str, options: str, cwd: Path, tolerance: float = 1e-9) -> None:
    # A sharded run always drains to evaluate.
    train(hosts, f"{options} --run-dir plain --worker host --drain-to-evaluate", cwd)
    assert "Warning" not in train(hosts, f"{options} --run-dir sharded --fsdp", cwd)
    found = distance(run_files.model(cwd / "plain"), run_files.model(cwd / "sharded"))
    print(f"largest difference: {found:.1e}")
    assert found < tolerance
    plain, sharded = (run_files.last_evaluation(cwd / name) for name in ("plain", "sharded"))
    for key in (
        "samples",
        "validation_loss",
        "consensus_distance",
        "consensus_distance_updates",
        "headline_by_rank",
    ):
        assert sharded[key] == pytest.approx(plain[key], rel=1e3 * tolerance), key


# -- scripts -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("hosts", "scenarios"),
    [
        slow("2,1", "equals_unsharded a_step_moves_only_the_weights_that_it_sends"),
        slow("2,1", "refusals waiting_hosts_assist_the_others"),
        slow("3,2", "equals_unsharded_in_all_settings other_placements hosts_start_from_the_first"),
        slow(
            "1,2",
            "resumes_exactly_in_all_settings distributed_checkpoint_per_host distributed_checkpoint_of_the_first_host",
        ),
        slow("2,2", "loaded_weights_replace_those_in_flight skips_a_bad_gradient_on_the_whole_host"),
        slow("2,1", "hosts_take_different_numbers_of_steps a_late_mean_survives_the_next_step"),
        slow("3,2", "sampler_uses_every_sample_once unequal_batches_are_reported trainers_are_refused"),
        slow(
            "2,1",
            "buffers_keep_what_consensus_writes a_partial_load_keeps_all_hosts_steps autos_own_drain_is_not_seen "
            "distributed_checkpoint_of_plain_states writes_and_direct_steps_are_reported wrong_states_are_refused",
        ),
    ],
)
def test_a_script_with_a_sharded_model(hosts, scenarios, tmp_path):
    output = succeed(command_on(hosts, SCENARIOS, *scenarios.split()), tmp_path)
    assert re.findall(r"passed: (\w+)", output) == scenarios.split()


@pytest.mark.slow
def test_a_script_shards_under_mpi(tmp_path):
    succeed(launched(2, python(SCENARIOS, "equals_unsharded", "resumes_exactly")), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        "one_rank_evaluates_alone",
        "one_rank_evaluates_before_a_barrier",
        "one_rank_evaluates_at_the_end",
        "one_rank_has_another_batch",
        "one_rank_skips_a_backward_pass",
    ],
)
def test_unequal_numbers_of_passes_end_the_job_with_one_line(scenario, tmp_path):
    done = run_command(command_on("2,1", SCENARIOS, scenario), cwd=tmp_path, env=ENVIRONMENT)
    assert done.exit_code != 0
    assert done.error_lines
    assert all("starts a forward pass" in line for line in done.error_lines), done.output


@pytest.mark.slow
def test_a_bad_gradient_on_one_shard_ends_the_job(tmp_path):
    command = command_on("2,1", SCENARIOS, "a_bad_gradient_on_one_shard_is_an_error_before_it_is_sent")
    done = run_command(command, cwd=tmp_path, env=ENVIRONMENT)
    assert done.exit_code != 0
    assert "the gradient at step 1 is not finite on rank 0" in done.output


@pytest.mark.slow
def test_a_rank_that_gathers_the_weights_alone_gives_up_at_the_time_limit(tmp_path):
    environment = ENVIRONMENT | {"PUSHREDUCE_TIME_LIMIT_SECONDS": "20"}
    done = run_command(command_on("2", SCENARIOS, "one_rank_gathers_alone"), cwd=tmp_path, env=environment)
    assert done.exit_code != 0
    assert "Timed out waiting 20000ms" in done.output


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["2", "2,1"])
def test_the_manuals_script_saves_a_whole_model(hosts, tmp_path):
    page = (ROOT / "docs" / "your_own_loop.md").read_text()
    (script,) = re.findall(r"<!-- tested: sharding -->\n```python\n(.*?)```", page, flags=re.DOTALL)
    (tmp_path / "script.py").write_text(script)
    succeed(command_on(hosts, "script.py"), tmp_path)
    weights = torch.load(tmp_path / "model.pt")
    assert (type(weights["0.weight"]), weights["0.weight"].shape) == (torch.Tensor, (128, 64))


# -- train ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("hosts", "options"),
    [
        ("2", f"--model mlp {STREAMING} --optimizer adamw --base-lr 0.01 --max-grad-norm 0.5"),
        slow("2,1", f"--model mlp {STREAMING} --optimizer adamw --base-lr 0.01 --max-grad-norm 0.5"),
        slow("1,3", "--model cnn --compression 2bit --accumulation-steps 2"),
        slow(
            "2", "--model resnet18-cifar --batch-norm reestimate --dtype float32 --epochs 0.1 --base-lr 0.01"
        ),
    ],
)
def test_train_equals_an_unsharded_run(hosts, options, tmp_path):
    compare_runs(hosts, f"{DIGITS} --epochs 1 {options}", tmp_path, 1e-4 if "float32" in options else 1e-9)


@pytest.mark.slow
def test_train_resumes_exactly(tmp_path):
    options = (
        f"{DIGITS} --model mlp {STREAMING} --optimizer adamw --base-lr 0.01 --checkpoint-every-epochs 0.5"
    )
    train("2,1", f"{options} --fsdp --epochs 1 --run-dir whole", tmp_path)
    shutil.copytree(tmp_path / "whole", tmp_path / "resumed")
    shutil.rmtree(run_files.checkpoints(tmp_path / "resumed")[-1])
    (tmp_path / "resumed" / "model.pt").unlink()
    train("2,1", "--run-dir resumed --resume", tmp_path)
    assert distance(run_files.model(tmp_path / "whole"), run_files.model(tmp_path / "resumed")) == 0


@pytest.mark.slow
def test_a_signal_to_one_rank_in_an_evaluation_saves_a_checkpoint(tmp_path):
    options = f"{DIGITS} --model mlp {STREAMING} --fsdp --epochs 2"
    program = [str(PROGRAMS / "interrupted_train.py"), "SIGTERM", *options.split(), "--run-dir", "stopped"]
    done = run_command(command_on("2,1", *program), cwd=tmp_path, env=ENVIRONMENT)
    assert run_files.checkpoints(tmp_path / "stopped"), done.output
    assert not (tmp_path / "stopped" / "model.pt").exists()
    train("2,1", "--run-dir stopped --resume", tmp_path)
    train("2,1", f"{options} --run-dir whole", tmp_path)
    assert distance(run_files.model(tmp_path / "whole"), run_files.model(tmp_path / "stopped")) == 0


@pytest.mark.slow
def test_train_resumes_from_the_consensus_model_with_another_layout(tmp_path):
    train("2,1", f"{DIGITS} --model mlp {STREAMING} --fsdp --epochs 1 --run-dir sharded", tmp_path)
    command = command_on("2,1", str(TRAIN), "--run-dir", "sharded", "--resume", "--no-fsdp")
    assert "was saved with --fsdp" in run_command(command, cwd=tmp_path, env=ENVIRONMENT).error_lines[0]
    shutil.copytree(tmp_path / "sharded", tmp_path / "plain")
    for options in ("--run-dir sharded", "--run-dir plain --no-fsdp"):
        assert "from its consensus model" in train("1,3", f"{options} --resume --epochs 2", tmp_path)
    assert distance(run_files.model(tmp_path / "plain"), run_files.model(tmp_path / "sharded")) < 1e-9


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_a_language_model_with_tied_weights_generates_samples(optimizer, tmp_path):
    (tmp_path / "text").mkdir()
    for name, length in (("train", 1500), ("validation", 16 * 13 + 1)):
        tokens = np.random.default_rng(0).integers(31, size=length).astype(np.uint16)
        np.save(tmp_path / "text" / f"{name}-00000.npy", tokens)
    options = (
        "--dataset text --data-dir text --vocabulary-size 31 --context-length 16 --model gpt-nano --epochs 1 "
        f"--dtype float64 --batch-size-per-rank 4 --optimizer {optimizer} --base-lr 0.01 --warmup-epochs 0"
    )
    # Muon computes in bfloat16, where the order of a sum matters.
    compare_runs("2,1", options, tmp_path, tolerance=1e-9 if optimizer == "adamw" else 1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options", "tolerance"),
    [
        ("gpt2", "--recipe fine-tune --dtype float64", 1e-6),
        ("llama", "--recipe lora --dtype float64", 1e-6),
        ("llama", "--recipe lora --dtype bfloat16", 1e-3),
    ],
)
def test_the_exported_model_is_that_of_an_unsharded_run(kind, options, tolerance, tmp_path):
    from safetensors.torch import load_file
    from tiny_pretrained import save_chats, save_model

    save_model(tmp_path / "base", kind)
    save_chats(tmp_path / "chats.jsonl", 60)
    # Sharded ranks cannot divide a recipe's batch, so the unsharded ones must not either.
    options += " --model base --data-dir chats.jsonl --warmup-steps 0 --global-batch-size None"
    compare_runs("2,1", options, tmp_path, tolerance)
    plain, sharded = (tmp_path / name / "model" for name in ("plain", "sharded"))
    assert run_files.all_files(plain).keys() == run_files.all_files(sharded).keys()
    (weights,) = (each.name for each in plain.glob("*.safetensors"))
    assert distance(load_file(plain / weights), load_file(sharded / weights)) < tolerance
    for config in plain.glob("config.json"):
        assert config.read_text() == (sharded / config.name).read_text()


@pytest.mark.slow
def test_auto_lets_a_fast_host_take_more_steps_and_stops_on_a_signal(tmp_path):
    options = (
        f"{DIGITS} --model mlp --fsdp --algorithm auto --epochs 1000 --run-dir run "
        "--emulated-step-seconds 0.1 --emulated-rank-slowness 1 1 4 4"
    )
    run, program = tmp_path / "run", [str(PROGRAMS / "as_hosts.py"), "2,2", str(TRAIN), *options.split()]
    command = under_cold_launcher(4, python(*program), "torchrun")
    with start_command(command, log=tmp_path / "log", cwd=tmp_path, env=ENVIRONMENT) as job:
        job.wait_until(lambda: run_files.num_lines(run / "metrics.rank0.jsonl") > 30)
        job.rank_processes()[1].send_signal(signal.SIGTERM)
        output = job.finish().output
    assert "--pace own --worker host" in output
    assert run_files.checkpoints(run), output
    train("2,2", "--run-dir run --resume --epochs 8", tmp_path)
    steps = [len(run_files.steps(run, rank)) for rank in range(4)]
    assert steps[0] == steps[1] > steps[2] == steps[3]
    assert json.loads((run / "summary.json").read_text())["epochs"] == pytest.approx(8, abs=0.1)
