"""Under `--ddp` with a forecast, a script's habits keep it near DDP's model, or else a line names them."""

import re

import pytest
from slow_cases import slow
from test_run import finish, hosts, warnings_in  # noqa: F401
from test_run_ddp import (
    FORECAST,
    HIDDEN,
    SCRIPT,
    assert_same_branches,
    distance,
    results_of,
    under_torchrun,
)
from test_run_ddp_on_gloo import TRUSTED

LEFT_TO_DDP = ["hook", "compiled_wrapper", "lbfgs", "by_hand", "uneven"]
HABITS = [*HIDDEN, "gan", "clipping_by_value", *LEFT_TO_DDP]


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    return under_torchrun(tmp_path_factory.mktemp("torchrun"), HABITS)


@pytest.fixture(scope="module")
def reseeded(tmp_path_factory):
    return under_torchrun(tmp_path_factory.mktemp("reseeded"), HIDDEN, DATA_SEED="1")


def assert_near_ddp(results, reference, reseeded):
    for name in HIDDEN:
        own, other = (distance(each[name], reference[name]) for each in (results[0], reseeded))
        assert 0 < own < other / 2, name
    for name in LEFT_TO_DDP:
        assert distance(results[0][name], reference[name]) < 1e-5, name
    assert_same_branches(results)


@pytest.mark.slow
def test_a_forecast_stays_near_ddp_whatever_the_habits(hosts, reference, reseeded, monkeypatch):  # noqa: F811
    monkeypatch.setenv("BACKEND", "nccl")
    output, other_output = finish(hosts.start_both("--ddp", *FORECAST, SCRIPT, *HABITS))
    results = results_of(hosts)
    assert_near_ddp(results, reference, reseeded)
    assert set(results[1]["fused_scaler"]["scales"]) == {1024, 512}
    assert [each["gan"]["scale"] for each in (*results, reference)] == [512] * 3
    assert "as torchrun would with 2 ranks" in output
    assert "code that reads or clips .grad may see only that rank's" in output
    for cause in ("communication hook", "LBFGS", "join()"):
        assert re.search(f"no further communication is overlapped, because .*{re.escape(cause)}", output)
    assert re.search(r"their distance from the ranks' mean was \d\.\d%", output)
    assert not warnings_in(output, other_output)
    assert b"pushreduce" not in (hosts.disk(0) / "optimizer.pt").read_bytes()


@pytest.mark.slow
def test_a_forecast_beside_gloo_stays_near_ddp_whatever_the_habits(hosts, reference, reseeded):  # noqa: F811
    output = "".join(finish(hosts.start_both(*TRUSTED, *FORECAST, SCRIPT, *HABITS)))
    assert_near_ddp(results_of(hosts), reference, reseeded)
    assert not warnings_in(output)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("habit", "exit_code", "text"),
    [
        (
            "alone",
            2,
            "error: the script trains without a DistributedDataParallel wrapper or any collective call",
        ),
        (
            "by_hand",
            0,
            "no further communication is overlapped, because no optimizer steps the parameters of a DDP wrapper",
        ),
        (
            "by_hand_too",
            0,
            "warning: the script itself all-reduces as many values in a step as the model has",
        ),
        ("uneven_without_join", 2, "error: rank 1 has taken 41 steps and rank 0 only 40"),
        ("pruning", 0, "if the script prunes, add --algorithm allreduce to the options of pushreduce run"),
        ("diverging", 1, "the gradient of rank 1 was not finite a few steps ago"),
        ("contrastive", 0, "which may learn nothing, because the script gathers features from all ranks"),
        ("contrastive_without_gradient", 0, "If the loss compares the ranks' features, it may learn nothing"),
        ("without_optimizer", 0, "because the script updates its weights without an optimizer of torch's"),
        ("reloading_on_rank_0", 0, "only some ranks have loaded weights"),
        ("sharded", 0, "no further communication is overlapped"),
    ],
)
def test_a_script_with_a_costly_habit_is_told_so(hosts, habit, exit_code, text):  # noqa: F811
    output, _ = finish(hosts.start_both("--ddp", *FORECAST, SCRIPT, habit), exit_code)
    assert text in output
    assert not re.search(r"consensus\(|DistributedOptimizer|skip_non_finite", output)


@pytest.mark.parametrize(
    ("options", "habit", "exit_code", "text"),
    [
        slow(FORECAST, "alone", 2, "error: the script trains without a DistributedDataParallel wrapper"),
        slow(FORECAST, "by_hand_too", 0, "warning: the script itself all-reduces as many values"),
        slow(FORECAST, "contrastive", 0, "which may learn nothing, because the script gathers features"),
        slow(FORECAST, "contrastive_in_compiled_code", 0, "because the script gathers features"),
        slow(FORECAST, "contrastive_without_gradient", 0, "If the loss compares the ranks' features"),
        slow(FORECAST, "contrastive_by_sending", 0, "because the script gathers features"),
        slow((), "sharded", 0, "the script shards across hosts"),
        slow((), "uneven_without_join", 2, "error: another rank has ended, but rank 1 still waits for it"),
        slow((), "killed", 2, "with signal 9"),
    ],
)
def test_a_habit_is_noticed_on_gloo_too(hosts, options, habit, exit_code, text):  # noqa: F811
    output = "".join(finish(hosts.start_both(*TRUSTED, *options, SCRIPT, habit), exit_code))
    assert text in output
    assert "Traceback" not in output
