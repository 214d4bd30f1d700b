"""`pushreduce run --ddp` where the script gets torch's own process group. The reference is torchrun."""

import pytest
import torch
from launch import run_under_launcher
from test_run import EXACT, SECONDS, await_text, finish, hosts  # noqa: F401
from test_run_ddp import (
    FEW_STEPS,
    FORECAST,
    SCRIPT,
    assert_same_branches,
    distance,
    few_steps,  # noqa: F401
    results_of,
    under_torchrun,
)

TRUSTED = ("--trusted-network", "--ddp")
ONE_HOST = ("--min-hosts", "1", "--processes", "2", "--ddp")
HABITS = ["usual", "scaler", "skipping", "subclass", "two_optimizers", "static_graph"]
IMPATIENT = """
import runpy, sys
from pushreduce.run.ddp import torch_group

torch_group._SECONDS_TO_FINISH = 3
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""
"""Runs a script that gets little time to end by itself after an interruption."""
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
    return under_torchrun(tmp_path_factory.mktemp("torchrun"), [*HABITS, "torchs_own_calls"], **FEW_STEPS)


def assert_has_gloo(results):
    for rank, result in enumerate(results):
        seen = result["torchs_own_calls"]
        assert (seen["backend"], seen["received"]) == ("gloo", 1 - rank)
        assert seen["listening"] == ["127.0.0.1"]


@pytest.mark.slow
@pytest.mark.usefixtures("few_steps")
def test_auto_gives_ddps_weights_on_a_trusted_network_if_it_says_so(hosts, reference):  # noqa: F811
    outputs = finish(hosts.start_both(*TRUSTED, SCRIPT, *HABITS, "torchs_own_calls"))
    for output in outputs:
        assert output.splitlines()[0].endswith("is neither encrypted nor authenticated")
    results = results_of(hosts)
    assert_has_gloo(results)
    assert_same_branches(results)
    # A busy machine makes even loopback slow.
    farthest = 0.15 if "nearly the same model" in outputs[0] else 0
    for name in HABITS:
        assert distance(results[0][name], reference[name]) <= farthest, name
    assert "the same model as DDP's" in outputs[0]
    assert "averages over only some of the ranks" in outputs[0]
    assert distance(results[0]["torchs_own_calls"], reference["torchs_own_calls"]) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("few_steps")
def test_a_single_host_has_gloo_on_loopback_whatever_interface_is_set(hosts, reference, monkeypatch):  # noqa: F811
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "elsewhere0")
    finish([hosts.start(0, *ONE_HOST, *EXACT, SCRIPT, "usual", "torchs_own_calls")])
    results = [torch.load(hosts.disk(0) / f"rank{rank}.pt") for rank in range(2)]
    assert_has_gloo(results)
    assert distance(results[0]["usual"], reference["usual"]) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("few_steps")
def test_torchrun_gives_the_script_gloo(tmp_path, reference):
    words = ["--ddp", *EXACT, SCRIPT, "usual", "torchs_own_calls"]
    done = run_under_launcher(2, words, "torchrun", cwd=tmp_path, timeout_seconds=SECONDS)
    assert done.exit_code == 0, done.output
    result = torch.load(tmp_path / "rank0.pt")
    assert result["torchs_own_calls"]["backend"] == "gloo"
    assert distance(result["usual"], reference["usual"]) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("few_steps")
def test_a_missing_backend_is_replaced_by_pushreduces_group(hosts, reference, monkeypatch):  # noqa: F811
    monkeypatch.setenv("BACKEND", "nccl")
    finish(hosts.start_both(*TRUSTED, *EXACT, SCRIPT, "usual"))
    assert distance(results_of(hosts)[0]["usual"], reference["usual"]) < 1e-4


@pytest.mark.slow
def test_measuring_neither_blocks_a_script_nor_keeps_its_optimizers(hosts, tmp_path):  # noqa: F811
    (script := tmp_path / "odd_ending.py").write_text(ODD_ENDING)
    output, _ = finish(hosts.start_both(*TRUSTED, str(script)))
    assert "the first optimizer is None" in output
    assert "pushreduce: the job took" in output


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
    for host in range(2):
        (hosts.disk(host) / "impatient.py").write_text(IMPATIENT)
    first, second = hosts.start_both(*TRUSTED, *EXACT, "impatient.py", SCRIPT, habit)
    await_text(first, text)
    second.kill()
    (output,) = finish([first], exit_code=2)
    assert "is lost, so the job ends" in output
