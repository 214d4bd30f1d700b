"""A job of `pushreduce run` loses no work when a host is killed or stopped, or when its script fails."""

import json
import re
import shutil

import pytest
from test_run import EXACT, FINETUNE, await_text, finish, hosts, warnings_in  # noqa: F401
from tiny_pretrained import save_model

from pushreduce.run.trainers import state_file

pytestmark = pytest.mark.slow

SFT = """
import os, sys
import datasets, transformers, trl

class Mistake(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        assert not (state.global_step == 4 and os.path.exists("fail"))

rows = [{"prompt": f"square {each}", "completion": f" {each * each}" + " indeed" * (each % 4)} for each in range(24)]
arguments = trl.SFTConfig(
    "out", max_steps=7, logging_steps=3, use_cpu=True, bf16=False, optim="sgd", learning_rate=0.5, save_strategy="no"
)
trainer = trl.SFTTrainer(sys.argv[1], arguments, train_dataset=datasets.Dataset.from_list(rows), callbacks=[Mistake()])
trainer.train()
trainer.save_model()
trainer.save_state()
"""


@pytest.mark.parametrize(
    ("options", "own_options"),
    [(EXACT, ()), (("--algorithm", "pipesgd", "--setting", "forecast=true"), ("--same-rows",))],
    ids=["waiting", "forecast"],
)
def test_the_first_host_is_killed_and_comes_back(hosts, options, own_options):  # noqa: F811
    script = [FINETUNE, *own_options]
    (first_hold := hosts.disk(0) / "hold4").touch()
    (second_hold := hosts.disk(1) / "hold9").touch()
    first, second = hosts.start_both(*options, *script)
    await_text(first, "step 4 done")
    first.kill()
    first_hold.unlink()
    await_text(second, "step 9 done")
    first = hosts.start(0, *options, *script)
    await_text(second, "is ready to join")
    second_hold.unlink()
    _, output = finish([first, second])
    after_loss, after_return = map(int, re.findall(r"resuming after step (\d+)", output))
    assert after_loss in (3, 4)
    assert after_return in (9, 10)
    hosts.assert_as_alone(script)
    assert hosts.logged(0, "eval_loss") == pytest.approx(hosts.logged("alone", "eval_loss"), rel=1e-4)
    # The loss of the step in which a host is killed may be an estimate.
    assert hosts.logged(0, "train_loss") == pytest.approx(hosts.logged("alone", "train_loss"), rel=0.02)


def test_an_error_ends_all_hosts_and_the_same_command_resumes_in_the_second_pass_of_a_stream(hosts):  # noqa: F811
    script = [FINETUNE, "--stream", "--arguments", '{"gradient_accumulation_steps": 2, "max_steps": 10}']
    (mistake := hosts.disk(1) / "fail7").touch()
    for output in finish(hosts.start_both(*EXACT, *script), 1):
        assert output.count('KeyError: "the script\'s own mistake"') == 1
        assert output.count("step 1 done") == 1
    mistake.unlink()
    for output in finish(hosts.start_both(*EXACT, *script)):
        assert re.search("resuming after step [67]", output)
    hosts.assert_as_alone(script)


def test_train_goes_on_without_a_host_that_is_stopped(hosts):  # noqa: F811
    options = "--algorithm sgp --model mlp --epochs 12 --emulated-step-seconds 0.03 --run-dir run"
    first, second = hosts.start_both("-m", "pushreduce", "train", *options.split())
    await_text(first, "epoch 1.")
    first.terminate()
    finish([first], 143)
    assert "resum" in finish([second])[0]
    assert json.loads((hosts.disk(1) / "run" / "summary.json").read_text())["top1_percent"] > 90


def test_a_restart_keeps_the_final_loss_and_the_count_of_tokens(hosts, tmp_path):  # noqa: F811
    (script := tmp_path / "sft.py").write_text(SFT)
    words = [str(script), str(save_model(tmp_path / "model"))]
    (mistake := hosts.disk(1) / "fail").touch()
    finish(hosts.start_both(*EXACT, *words), 1)
    mistake.unlink()
    assert "resuming after step 4" in finish(hosts.start_both(*EXACT, *words))[0]
    hosts.assert_as_alone(words)
    for name in ("train_loss", "num_tokens"):
        assert hosts.logged(0, name) == pytest.approx(hosts.logged("alone", name), rel=1e-4)


def test_all_hosts_stop_in_a_second_training_and_the_first_keeps_its_result(hosts):  # noqa: F811
    best = {
        "load_best_model_at_end": True,
        "greater_is_better": True,
        "save_strategy": "epoch",
        "save_total_limit": 1,
    }
    script = [FINETUNE, "--twice", "--arguments", json.dumps(best)]
    (hold := hosts.disk(0) / "hold21").touch()
    jobs = hosts.start_both(*EXACT, *script)
    await_text(jobs[0], "step 21 done")
    for job in jobs:
        job.terminate()
    await_text(jobs[0], "pushreduce: stopping")
    hold.unlink()
    output = "".join(finish(jobs, 143) + finish(hosts.start_both(*EXACT, *script)))
    assert len(set(re.findall("the first stage ends with .*", output))) == 1
    assert "resuming after step 21" in output
    assert "a single sample" not in output
    assert "Warning" not in output.replace("Warning: mtime", "")  # Transformers 4 gives that one alone too.
    hosts.assert_as_alone(script)


def test_a_new_first_host_gets_the_best_model_and_promises_nothing_about_earlier_steps(hosts):  # noqa: F811
    best = {
        "load_best_model_at_end": True,
        "greater_is_better": True,
        "save_strategy": "epoch",
        "num_train_epochs": 4,
    }
    script = [FINETUNE, "--arguments", json.dumps(best)]
    (mistake := hosts.disk(0) / "fail12").touch()
    finish(hosts.start_both(*EXACT, *script), 1)
    shutil.rmtree(mistake.parent)
    output = "".join(finish(hosts.start_both(*script)))
    assert "resuming after step 1" in output
    assert "the same model" not in output
    assert "steps from the point of resuming on" in " ".join(output.split())
    hosts.assert_as_alone(script)


def test_the_outer_momentum_outlasts_a_lost_host(hosts):  # noqa: F811
    options = (
        "--algorithm localsgd --setting outer=whitened --setting local_steps=4 --setting outer_momentum=0.5"
    )

    def momentum():
        (path,) = hosts.disk(0).glob(".pushreduce/*/*")
        return state_file.read(path)["optimizer"]["pushreduce"]["common"]

    (hosts.disk(1) / "hold10").touch()
    # A host without rows has an outdated optimizer, and saves nothing.
    first, second = hosts.start_both(*options.split(), FINETUNE, "--equal-shares")
    await_text(second, "step 10 done")
    second.kill()
    await_text(first, "alone")
    assert all(each.any() for each in momentum().values())
    (output,) = finish([first])
    assert "resuming after step" in output
    assert not warnings_in(output)
