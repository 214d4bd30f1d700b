"""Hosts of `train` that start, stop and resume a job with `--join`, or that the job refuses."""

import re

import pytest
from joining_hosts import ENDLESS, NUM_IMAGES, assert_same_model, evaluations, on_ranks, stop, until_shown
from joining_hosts import hosts as hosts
from launch import TRAIN, python


@pytest.mark.slow
def test_a_host_that_differs_is_refused_and_the_job_does_not_notice(hosts):
    jobs = [hosts.train(name, *ENDLESS) for name in "ab"]
    until_shown(jobs[0], "membership 1")
    cases = [
        ((), {"PUSHREDUCE_SECRET": "another secret for tests"}, "has another secret: set PUSHREDUCE_SECRET"),
        (("--base-lr", "0.003"), {}, "--base-lr is 0.04 on that host but 0.003 on this one"),
        (("--dataset", "synthetic"), {}, "--dataset is digits on that host but synthetic on this one"),
        (("--model", "cnn"), {}, "the number of trainable weights is"),
    ]
    for number, (options, variables, message) in enumerate(cases):
        finished = hosts.train(f"other{number}", *ENDLESS, *options, **variables).finish()
        assert finished.exit_code == 2, finished.output
        assert message in finished.output.strip().splitlines()[-1]
        assert "membership" not in finished.output
    assert all("membership 2" not in job.output for job in jobs)
    stop(*jobs)


@pytest.mark.slow
def test_a_job_whose_hosts_have_all_stopped_resumes_with_every_batch_once(hosts):
    jobs = [hosts.train(name, *ENDLESS) for name in "ab"]
    until_shown(jobs[0], "validation loss")
    stop(*jobs)
    epochs = round(evaluations(hosts.folder / "a")[-1]["epoch"]) + 10
    jobs = [hosts.train(name, "--epochs", str(epochs)) for name in "ab"]
    assert_same_model(jobs, [hosts.folder / name for name in "ab"], epochs * NUM_IMAGES)
    alone = hosts.start(
        python(str(TRAIN), "--run-dir", "a", "--resume", "--join", "None", "--epochs", str(epochs + 1))
    )
    assert alone.finish().exit_code == 0, alone.output
    assert evaluations(hosts.folder / "a")[-1]["validation_loss"] < 0.2


@pytest.mark.slow
def test_a_checkpoint_by_time_in_the_last_step_does_not_cut_the_run_short(hosts):
    options = (
        "--join",
        hosts.listed.partition(",")[0],
        "--epochs",
        "0.25",
        "--checkpoint-every-minutes",
        "0.00001",
    )
    finished = hosts.train("a", *options).finish()
    assert finished.exit_code == 0, finished.output
    assert evaluations(hosts.folder / "a")[-1]["samples"] == 384


@pytest.mark.slow
def test_hosts_without_a_run_directory_continue_where_they_have_stopped(hosts):
    command = on_ranks(
        1, str(TRAIN), "--algorithm", "auto", "--join", hosts.listed, "--model", "mlp", *ENDLESS
    )
    for pattern in (r"epoch [1-9]\d*\.\d\d: top-1", r"resumed at epoch [1-9]"):
        jobs = [hosts.start(command) for _ in range(2)]
        for job in jobs:
            job.wait_until(lambda job=job, pattern=pattern: re.search(pattern, job.output))
            until_shown(job, "membership")
        stop(*jobs)
    assert len(list((hosts.folder / "runs").iterdir())) == 2


@pytest.mark.slow
def test_a_host_that_starts_after_the_end_gets_the_final_model(hosts):
    options = "--epochs", "12"
    assert_same_model([hosts.train(name, *options) for name in "ab"], [hosts.folder / "a"], 12 * NUM_IMAGES)
    late = hosts.train("c", *options)
    until_shown(late, "this host is localhost")
    assert_same_model(
        [hosts.train("a", *options), late], [hosts.folder / name for name in "abc"], 12 * NUM_IMAGES
    )


@pytest.mark.slow
def test_a_host_that_waits_alone_can_be_stopped_and_gives_up_in_the_end(hosts):
    job = hosts.train("a")
    until_shown(job, "this host is waiting, because there is no answer from localhost:")
    stop(job)
    finished = hosts.train("a", PUSHREDUCE_TIME_LIMIT_SECONDS="2", PUSHREDUCE_BACKEND="mpi").finish()
    assert finished.exit_code == 2
    assert "has waited for 2 s" in finished.output.strip().splitlines()[-1]
