"""`pushreduce run --ddp` where the script gets torch's own process group. The reference is torchrun."""

import sys

import pytest
import torch
from launch import launched, run_command
from slow_cases import slow
from test_run import EXACT, SECONDS, await_text, finish, hosts, warnings_in  # noqa: F401
from test_run_ddp import (
    FORECAST,
    HABITS,
    HIDDEN,
    LEFT_TO_DDP,
    SCRIPT,
    assert_same_branches,
    distance,
    results_of,
    under_torchrun,
)

TRUSTED = ("--trusted-network", "--ddp")
ONE_HOST = ("--min-hosts", "1", "--processes", "2", "--ddp")
ODD_ENDING = """
import gc, sys, weakref, torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()

def train(skipped_steps):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step in range(300):
        model(torch.ones(4)).sum().backward()
        if step not in skipped_steps:
            optimizer.step()
    for _ in range(300 if rank == 0 else 0):
        model.module(torch.ones(4)).sum().backward()
        optimizer.step()
    dist.barrier()
    return weakref.ref(optimizer)

first = train(skipped_steps=())
train(skipped_steps=range(20, 300, 2) if rank == 1 else ())
gc.collect()
print(f"the first optimizer is {first()}", file=sys.stderr)
sys.stdout.close()
sys.stderr.close()
"""
"""A script that DDP allows, although its ranks take steps of their own and it closes its output."""


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    return under_torchrun(tmp_path_factory.mktemp("torchrun"), [*HABITS, "torchs_own_calls"])


def assert_has_gloo(results):
    for rank, result in enumerate(results):
        seen = result["torchs_own_calls"]
        assert (seen["backend"], seen["received"]) == ("gloo", 1 - rank)
        assert seen["listening"] == ["127.0.0.1"]


def test_auto_gives_ddps_weights_on_a_trusted_network_if_it_says_so(hosts, reference):  # noqa: F811
    habits = ["usual", "scaler", "skipping", "subclass", "two_optimizers", "static_graph"]
    outputs = finish(hosts.start_both(*TRUSTED, SCRIPT, *habits, "torchs_own_calls"))
    for output in outputs:
        assert output.splitlines()[0].endswith("is neither encrypted nor authenticated")
    results = results_of(hosts)
    assert_has_gloo(results)
    assert_same_branches(results)
    # A busy machine makes even loopback slow.
    farthest = 0.15 if "nearly the same model" in outputs[0] else 0
    for name in habits:
        assert distance(results[0][name], reference[name]) <= farthest, name
    assert "the same model as DDP's" in outputs[0]
    assert "averages over only some of the ranks" in outputs[0]
    assert distance(results[0]["torchs_own_calls"], reference["torchs_own_calls"]) == 0


@pytest.mark.slow
def test_a_single_host_has_gloo_on_loopback_whatever_interface_is_set(hosts, reference, monkeypatch):  # noqa: F811
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "elsewhere0")
    finish([hosts.start(0, *ONE_HOST, *EXACT, SCRIPT, "usual", "torchs_own_calls")])
    results = [torch.load(hosts.disk(0) / f"rank{rank}.pt") for rank in range(2)]
    assert_has_gloo(results)
    assert distance(results[0]["usual"], reference["usual"]) == 0


@pytest.mark.slow
def test_torchrun_gives_the_script_gloo(tmp_path, reference):
    program = [
        sys.executable,
        "-m",
        "pushreduce",
        "run",
        "--ddp",
        *EXACT,
        SCRIPT,
        "usual",
        "torchs_own_calls",
    ]
    done = run_command(launched(2, program, "torchrun"), cwd=tmp_path, timeout_seconds=SECONDS)
    assert done.exit_code == 0, done.output
    result = torch.load(tmp_path / "rank0.pt")
    assert result["torchs_own_calls"]["backend"] == "gloo"
    assert distance(result["usual"], reference["usual"]) == 0


@pytest.mark.slow
def test_a_missing_backend_is_replaced_by_pushreduces_group(hosts, reference, monkeypatch):  # noqa: F811
    monkeypatch.setenv("BACKEND", "nccl")
    finish(hosts.start_both(*TRUSTED, *EXACT, SCRIPT, "usual"))
    assert distance(results_of(hosts)[0]["usual"], reference["usual"]) < 1e-4


@pytest.mark.slow
def test_a_forecast_beside_gloo_stays_near_ddp_whatever_the_habits(hosts, reference, tmp_path):  # noqa: F811
    output = "".join(finish(hosts.start_both(*TRUSTED, *FORECAST, SCRIPT, *HABITS)))
    reseeded = under_torchrun(tmp_path, HIDDEN, DATA_SEED="1")
    results = results_of(hosts)
    for name in HIDDEN:
        assert (
            0 < distance(results[0][name], reference[name]) < distance(reseeded[name], reference[name]) / 2
        ), name
    for name in LEFT_TO_DDP:
        assert distance(results[0][name], reference[name]) < 1e-5, name
    assert_same_branches(results)
    assert not warnings_in(output)


@pytest.mark.slow
def test_measuring_neither_blocks_a_script_nor_keeps_its_optimizers(hosts, tmp_path):  # noqa: F811
    (script := tmp_path / "odd_ending.py").write_text(ODD_ENDING)
    output, _ = finish(hosts.start_both(*TRUSTED, str(script)))
    assert "the first optimizer is None" in output
    assert "pushreduce: the job took" in output


@pytest.mark.parametrize(
    ("options", "habit", "exit_code", "text"),
    [
        slow(FORECAST, "alone", 2, "error: the script trains without a DistributedDataParallel wrapper"),
        slow(FORECAST, "by_hand_too", 0, "warning: the script itself all-reduces as many values"),
        slow(FORECAST, "contrastive", 0, "which may learn nothing, because the script gathers features"),
        slow(FORECAST, "contrastive_in_compiled_code", 0, "because the script gathers features"),
        slow(FORECAST, "contrastive_without_gradient", 0, "If the loss compares the ranks' features"),
        slow(FORECAST, "contrastive_by_sending", 0, "because the script gathers features"),
        slow((), "sharded", 0, "no further communication is overlapped"),
        slow((), "uneven_without_join", 2, "error: another rank has ended, but rank 1 still waits for it"),
        slow((), "killed", 2, "with signal 9"),
    ],
)
def test_a_habit_is_noticed_on_gloo_too(hosts, options, habit, exit_code, text):  # noqa: F811
    output = "".join(finish(hosts.start_both(*TRUSTED, *options, SCRIPT, habit), exit_code))
    assert text in output
    assert "Traceback" not in output


@pytest.mark.slow
@pytest.mark.parametrize("options", [EXACT, FORECAST], ids=["DDP", "forecast"])
def test_the_survivor_of_a_lost_host_goes_on_with_gloo(hosts, monkeypatch, options):  # noqa: F811
    monkeypatch.setenv("STEP_SECONDS", "0.05")
    words = [*TRUSTED, "--script-resumes", *options, SCRIPT, "usual"]
    first = hosts.start(0, "--processes", "2", *words)
    second = hosts.start(1, *words)
    await_text(first, "you get")
    second.kill()
    (output,) = finish([first])
    assert "Traceback" not in output
    assert torch.load(hosts.disk(0) / "rank0.pt")["variables"]["WORLD_SIZE"] == "2"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("habit", "text"), [("catching_errors", "you get"), ("waiting_in_new_group", "making a group")]
)
def test_a_lost_host_ends_a_script_that_hides_the_error_or_never_gets_one(hosts, monkeypatch, habit, text):  # noqa: F811
    monkeypatch.setenv("STEP_SECONDS", "0.1")
    first, second = hosts.start_both(*TRUSTED, *EXACT, SCRIPT, habit)
    await_text(first, text)
    second.kill()
    (output,) = finish([first], exit_code=2)
    assert "is lost, so the job ends" in output
