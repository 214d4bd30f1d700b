"""Through the encrypted port and on MPI, `pushreduce run --ddp` does what torchrun and gloo do."""

import pytest
import torch
from launch import launched, python, run_command, run_under_launcher
from test_run import EXACT, SCRIPTS, SECONDS, finish, hosts  # noqa: F401
from test_run_ddp import FORECAST, SCRIPT, distance, results_of, under_torchrun

DRAWN_CALLS = str(SCRIPTS / "drawn_calls.py"), "12"
CATCHING_ERRORS = """
import sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
dist.barrier()
try:
    assert dist.get_rank() == 0
    dist.broadcast(torch.ones(100_000), 0)
except Exception:
    sys.exit(1)
"""
SPAWNING = """
import runpy, sys, torch

def work(_):
    runpy.run_path(sys.argv.pop(1), run_name="__main__")

if __name__ == "__main__":
    torch.multiprocessing.spawn(work)
"""
WITH_TIMEOUT = """
import sys, datetime, torch.distributed as dist
from pushreduce.communication.torch_distributed.communicator import time_limit_seconds
dist.init_process_group("gloo", timeout=datetime.timedelta(hours=3))
print("seen:", time_limit_seconds(), sys.argv[1:])
"""


def received_in(folder):
    return [torch.load(folder / f"calls{rank}.pt") for rank in range(3)]


@pytest.fixture(scope="module")
def received_on_gloo(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gloo")
    done = run_command(launched(3, python(*DRAWN_CALLS), "torchrun"), cwd=folder, timeout_seconds=SECONDS)
    assert done.exit_code == 0, done.output
    return received_in(folder)


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["hosts", "mpirun"])
def test_drawn_programs_of_calls_give_gloos_results(hosts, received_on_gloo, launcher):  # noqa: F811
    words = ["--ddp", *DRAWN_CALLS]
    if launcher == "hosts":
        finish([hosts.start(host, "--processes", str(host + 1), *words) for host in range(2)])
    else:
        done = run_under_launcher(3, words, launcher, cwd=hosts.disk(0), timeout_seconds=SECONDS)
        assert done.exit_code == 0, done.output
    assert received_in(hosts.disk(0)) == received_on_gloo


@pytest.mark.slow
def test_habits_that_rely_on_ddps_rules_keep_its_model_under_a_forecast(hosts, tmp_path):  # noqa: F811
    habits = ["probing_alone", "new_head", "kept_clip_function", "saved_wrapper"]
    reference = under_torchrun(tmp_path, habits)
    output, _ = finish(hosts.start_both("--ddp", *FORECAST, SCRIPT, *habits))
    for results in results_of(hosts):
        for habit in habits:
            assert distance(results[habit], reference[habit]) < 0.15, habit
    assert b"pushreduce" not in (hosts.disk(0) / "wrapper0.pt").read_bytes()
    assert "each rank has its own weights and buffers between the steps" in output


@pytest.mark.slow
def test_all_reduce_through_the_hook_evaluates_with_ddps_statistics(hosts, tmp_path):  # noqa: F811
    expected = under_torchrun(tmp_path, ["evaluating"])["evaluating"]
    finish(hosts.start_both("--ddp", *EXACT, "--setting", "compression=none", SCRIPT, "evaluating"))
    first, second = (results["evaluating"] for results in results_of(hosts))
    torch.testing.assert_close(first, expected)
    torch.testing.assert_close(second, expected)


@pytest.mark.slow
def test_a_script_gets_its_timeout_and_its_options_as_under_torchrun(hosts, tmp_path):  # noqa: F811
    (script := tmp_path / "script.py").write_text(WITH_TIMEOUT)
    for output in finish(hosts.start_both("--ddp", str(script), "--", "--depth=4", "--")):
        assert "seen: 10800 ['--depth=4', '--']" in output


@pytest.mark.slow
def test_a_script_that_spawns_its_only_rank_ends(hosts, tmp_path):  # noqa: F811
    (script := tmp_path / "script.py").write_text(SPAWNING)
    output, _ = finish(hosts.start_both("--ddp", *FORECAST, str(script), SCRIPT, "usual"))
    assert "their distance from the ranks' mean" in output


@pytest.mark.slow
def test_ranks_that_catch_their_errors_end_without_one_of_ours(hosts, tmp_path):  # noqa: F811
    (script := tmp_path / "script.py").write_text(CATCHING_ERRORS)
    results = [job.finish(SECONDS) for job in hosts.start_both("--ddp", *EXACT, str(script))]
    assert all(result.exit_code and "Traceback" not in result.output for result in results), results
