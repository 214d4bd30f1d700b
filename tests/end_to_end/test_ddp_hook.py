"""The public communication hook under plain torchrun. The reference is DDP without a hook, in the same processes."""

import pickle

import pytest
import torch
from launch import launched, python, run_command
from slow_cases import slow
from test_documents import the_only
from test_run import SCRIPTS, SECONDS
from test_run_ddp import TRAINER, distance

from pushreduce import CompressionState, compress_gradients, compression_hook

SCRIPT = str(SCRIPTS / "with_hook.py")
COMPARED = [
    *"widths bucket_views under_autocast joining static_graph skipped_last_bucket".split(),
    *"sparse overflow retrying in_wrappers calling_in_pass joining_with_unused on_two_hosts".split(),
]
OTHERS = [
    *"without_gloo subgroup unused_in_turns saving machinery in_distributed_checkpoint".split(),
    *"resuming_many_buckets figures unequal_bits failing".split(),
]
FARTHEST = {32: 0.0, 16: 0.01, 8: 0.01, 4: 0.1, 3: 0.15, 2: 0.25, "auto": 0.15}
"""The distance from DDP's weights that each width may have, relative to how far those have moved."""


def under_torchrun(folder, num_ranks, *words):
    return run_command(launched(num_ranks, python(*words), "torchrun"), cwd=folder, timeout_seconds=SECONDS)


def results_in(folder, num_ranks, *words):
    done = under_torchrun(folder, num_ranks, *words)
    assert done.exit_code == 0, done.output
    return [torch.load(folder / f"rank{rank}.pt") for rank in range(num_ranks)], done.output


@pytest.fixture(scope="module", params=[2, slow(3)])
def job(request, tmp_path_factory):
    return results_in(tmp_path_factory.mktemp("hook"), request.param, SCRIPT, *COMPARED, *OTHERS)


def assert_like_ddp(by_rank):
    """All ranks have the same weights and gradients at each width, and those are near DDP's."""
    first = by_rank[0]
    for bits in first.keys() - {None}:
        for other in by_rank:
            torch.testing.assert_close(other[bits], first[bits], atol=0, rtol=0)
        gap = distance(first[bits], first[None])
        assert gap <= FARTHEST[bits], bits
        assert gap > 0 or bits in (32, "auto"), bits


@pytest.mark.parametrize("scenario", [*COMPARED, "without_gloo"])
def test_all_ranks_get_one_model_which_is_ddps_at_32_bits(job, scenario):
    results, _ = job
    assert_like_ddp([each[scenario] for each in results])


def test_a_group_of_some_ranks_averages_among_itself(job):
    (alone, *together), _ = job
    assert distance(alone["subgroup"][4], alone["subgroup"][None]) == 0
    for each in together:
        assert torch.equal(each["subgroup"][4]["end"], together[0]["subgroup"][4]["end"])
        assert distance(each["subgroup"][4], each["subgroup"][None]) < FARTHEST[4]


def test_all_ranks_skip_the_step_in_which_one_overflows(job):
    results, _ = job
    for each in results:
        for result in each["overflow"].values():
            assert result["scales"] == [1024] * 3 + [512] * 5


def test_no_residual_is_lost_in_a_step_that_does_not_use_its_parameter(job):
    results, _ = job
    assert results[0]["unused_in_turns"] < 1e-5


def test_only_the_rank_that_has_saved_residuals_takes_them_back(job):
    results, _ = job
    for rank, each in enumerate(result["saving"] for result in results):
        assert torch.equal(each["loaded"], each["copied"])
        assert not torch.equal(each["loaded"], each["new"])
        assert each["residuals after loading rank 0's"].any() == (rank == 0)
        assert "belongs to a model with other trainable parameters" in each["error"]


def test_a_distributed_checkpoint_gives_each_rank_its_own_residuals(job):
    by_rank = [each["in_distributed_checkpoint"] for each in job[0]]
    assert all(saved.any() and loaded.equal(saved) for saved, loaded in by_rank)
    assert not by_rank[0][0].equal(by_rank[1][0])


def test_a_state_is_loaded_into_a_first_pass_of_several_buckets(job):
    assert job[0][0]["resuming_many_buckets"] == [5, 5]


def test_the_state_has_figures_for_logging(job):
    before, (bits, bits_per_weight, seconds) = job[0][0]["figures"]
    assert (before, bits) == ((None, 0, 0.0), 4)
    assert 4 < bits_per_weight < 6.5
    assert seconds > 0


def test_the_hook_starts_no_job_and_only_rank_0_says_what_auto_gives(job):
    results, output = job
    expected = {"has_same_handlers": True, "threads": ["MainThread", "averages"], "has_engine": False}
    assert [each["machinery"] for each in results] == [expected] * len(results)
    lines = [line for line in output.splitlines() if "pushreduce:" in line]
    assert 0 < len(lines) <= 7  # That many scenarios use "auto".
    assert all(line.endswith("the same model as DDP's") for line in lines)


def test_all_ranks_refuse_unequal_bits(job):
    by_rank, _ = job
    assert all("have the bits 8 and 4: give all the same" in each["unequal_bits"] for each in by_rank)


def test_a_rank_that_waits_in_vain_gets_an_error(job):
    (first, *others), _ = job
    assert "give all ranks the same number of steps" in first["failing"]
    assert not any(each["failing"] for each in others)


@pytest.mark.slow
def test_a_rank_whose_peer_has_left_raises_gloos_error(tmp_path):
    done = under_torchrun(tmp_path, 2, SCRIPT, "leaving")
    assert done.exit_code != 0
    assert "[rank0]: RuntimeError" in done.output
    assert "SIGABRT" not in done.output


@pytest.mark.slow
def test_a_compiled_wrapper_takes_the_hook(tmp_path):
    results, _ = results_in(tmp_path, 2, SCRIPT, "compiled")
    assert_like_ddp([each["compiled"] for each in results])


@pytest.mark.slow
@pytest.mark.parametrize("library", ["lightning", "transformers", "accelerate"])
def test_a_trainer_takes_the_hook(tmp_path, library):
    results, _ = results_in(tmp_path, 2, str(SCRIPTS / "trainer_with_hook.py"), library)
    assert_like_ddp(results)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("trainer.evaluate(rows)", "eval_on_start=True"),
        ("pushreduce.compress_gradients(trainer, 4)", "call compress_gradients once"),
    ],
)
def test_a_trainer_that_would_train_without_its_state_is_refused(tmp_path, line, remedy):
    lines = f"import pushreduce\npushreduce.compress_gradients(trainer)\n{line}\ntrainer.train()"
    program = TRAINER.replace("trainer.train()", lines).replace('"out"', '"out", use_cpu=True')
    (script := tmp_path / "train.py").write_text(program)
    done = under_torchrun(tmp_path, 2, str(script))
    assert done.exit_code != 0
    assert remedy in done.output


@pytest.mark.slow
def test_the_manuals_script_trains_and_saves(tmp_path):
    (script := tmp_path / "train.py").write_text(the_only("hook"))
    done = under_torchrun(tmp_path, 2, str(script))
    assert done.exit_code == 0, done.output
    assert "the same model as DDP's" in done.output
    CompressionState().load_state_dict(torch.load(tmp_path / "checkpoint.pt")["hook"])


@pytest.mark.parametrize("bits", [1, 5, 4.0, "4", "4bit", None, True])
def test_other_bits_are_refused(bits):
    with pytest.raises(ValueError, match='give "auto" or one of 32, 16, 8, 4, 3, 2'):
        CompressionState(bits)


def test_wrong_arguments_are_refused():
    with pytest.raises(ValueError, match=r"pass a pushreduce.CompressionState\(\)"):
        compression_hook(None, None)
    with pytest.raises(ValueError, match="python_reducer"):
        compression_hook(CompressionState(), (torch.ones(1), torch.ones(1)))
    with pytest.raises(ValueError, match=r"pass a result of CompressionState.state_dict\(\)"):
        CompressionState().load_state_dict({"state": {}, "param_groups": []})


def test_only_a_trainer_takes_the_line_for_trainers():
    with pytest.raises(ValueError, match="pass a Trainer of Transformers or Lightning"):
        compress_gradients(torch.nn.Linear(2, 2))


def test_a_state_can_be_pickled_before_there_is_a_process_group():
    state = pickle.loads(pickle.dumps(CompressionState(3)))
    assert (state.bits, state.process_group, state.state_dict()["residuals"]) == (3, None, {})
