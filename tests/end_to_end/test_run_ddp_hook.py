"""`pushreduce run --ddp` with the communication hook, which is its default. The reference is torchrun."""

import pytest
import torch
from launch import run_under_launcher
from slow_cases import slow
from test_run import EXACT, SECONDS, finish, hosts, warnings_in  # noqa: F401
from test_run_ddp import FEW_STEPS, HIDDEN, SCRIPT, distance, few_steps, results_of, under_torchrun  # noqa: F401

pytestmark = pytest.mark.usefixtures("few_steps")

COMPRESSED = (*EXACT, "--setting", "compression=8bit")
HOOKED = [
    *HIDDEN,
    *"gan clipping_by_value lbfgs uneven uneven_by_active_ranks without_optimizer copied".split(),
    *"late_hook new_head validating_first own_bucket_size without_batches training_a_copy".split(),
]
HABITS = [*HOOKED, "hook", "public_hook"]


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    return under_torchrun(tmp_path_factory.mktemp("torchrun"), HABITS, **FEW_STEPS)


@pytest.mark.parametrize(
    "options",
    [COMPRESSED, slow(("--trusted-network", *COMPRESSED)), slow(EXACT), slow(())],
    ids=["compressed", "trusted", "exact", "auto"],
)
def test_the_hook_differs_from_ddp_only_by_its_rounding(hosts, reference, options):  # noqa: F811
    output, other_output = finish(hosts.start_both("--ddp", *options, SCRIPT, *HABITS))
    first, second = results_of(hosts)
    is_rounded = "you get nearly the same model as DDP's" in output
    assert is_rounded == ("--setting" in options) or not options  # A busy machine makes even loopback slow.
    assert is_rounded or "the gradients are not rounded, so you get the same model as DDP's" in output
    for name in HOOKED:
        assert torch.equal(first[name]["end"], second[name]["end"]), name
        assert distance(first[name], reference[name]) <= (0.1 if is_rounded else 0), name
        assert distance(first[name], reference[name]) > 0 or "--setting" not in options, name
    for name in ("hook", "public_hook"):
        assert distance(first[name], reference[name]) < 1e-3, name
    for each in (first, second):
        assert each["skipping"]["skipped"] == reference["skipping"]["skipped"]
        assert each["scaler"]["scales"] == reference["scaler"]["scales"]
        assert each["public_hook"]["new_listeners"] == 0
        assert each["validating_first"]["num_buckets"] == 4
        assert each["own_bucket_size"]["num_buckets"] == 1
    assert output.count("no further communication is overlapped") == 1
    assert "because the script has given DDP a communication hook" in output
    assert "Unlike under DDP" not in output
    assert not warnings_in(output, other_output)


@pytest.mark.slow
def test_a_compiled_wrapper_gets_the_hook_and_small_buckets(hosts, tmp_path):  # noqa: F811
    habit = "compiled_without_hook"
    expected = under_torchrun(tmp_path, [habit])[habit]
    finish(hosts.start_both("--ddp", *COMPRESSED, SCRIPT, habit))
    first, second = (results[habit] for results in results_of(hosts))
    assert torch.equal(first["end"], second["end"])
    assert 0 < distance(first, expected) < 0.01


@pytest.mark.slow
def test_ranks_may_join_in_a_further_group(hosts, tmp_path):  # noqa: F811
    habit = "uneven_in_further_group"
    expected = under_torchrun(tmp_path, [habit], **FEW_STEPS)[habit]
    finish(hosts.start_both("--ddp", *EXACT, SCRIPT, habit))
    assert [distance(results[habit], expected) for results in results_of(hosts)] == [0, 0]


@pytest.mark.slow
def test_a_single_host_leaves_all_to_ddp(hosts, reference):  # noqa: F811
    words = ["--min-hosts", "1", "--processes", "2", "--ddp", SCRIPT, "validating_first"]
    (output,) = finish([hosts.start(0, *words)])
    result = torch.load(hosts.disk(0) / "rank0.pt")["validating_first"]
    assert distance(result, reference["validating_first"]) == 0
    assert result["num_buckets"] == reference["validating_first"]["num_buckets"]
    assert "you get the same model as DDP's, because DDP itself averages the gradients" in output


@pytest.mark.slow
def test_the_hook_compresses_on_mpi(tmp_path, reference):
    habits = ["usual", "scaler", "uneven"]
    words = ["--ddp", *COMPRESSED, SCRIPT, *habits]
    done = run_under_launcher(2, words, "mpirun", cwd=tmp_path, timeout_seconds=SECONDS)
    assert done.exit_code == 0, done.output
    first, second = (torch.load(tmp_path / f"rank{rank}.pt") for rank in range(2))
    for name in habits:
        assert torch.equal(first[name]["end"], second[name]["end"]), name
        assert 0 < distance(first[name], reference[name]) < 0.1, name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("habit", "exit_code", "text"),
    [
        ("by_hand_too", 0, "warning: the script itself all-reduces as many values in a step"),
        ("uneven_without_join", 2, "but another rank has ended"),
        ("uneven_before_barrier", 2, "but rank 0 waits in dist.barrier() at for_torchrun.py"),
    ],
)
def test_a_costly_or_wrong_habit_is_named(hosts, habit, exit_code, text):  # noqa: F811
    output = "".join(finish(hosts.start_both("--ddp", SCRIPT, habit), exit_code))
    assert text in output
    assert "Traceback" not in output
