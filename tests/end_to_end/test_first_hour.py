"""What a newcomer meets on real ranks: the tutorial, the printed commands, and the trackers of experiments."""

import json
import re
import shlex

import pytest
from launch import ROOT, launched, python, run_command
from test_documents import blocks, checkout, run, the_only  # noqa: F401  # checkout is a fixture.

SOURCES = {"PYTHONPATH": str(ROOT / "src")}
TUTORIAL = ROOT / "docs" / "tutorial.md"
SCRIPT = """
import sys, torch, pushreduce
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict
from torch.distributed.tensor import DTensor, Partial, Shard

pushreduce.init()
model = torch.nn.Linear(2, 2, device="meta")
saved = {} if pushreduce.rank() else {"weight": torch.eye(2), "bias": torch.ones(2)}
set_model_state_dict(model, saved, options=StateDictOptions(full_state_dict=True, broadcast_from_rank0=True))
assert torch.equal(model.weight, torch.eye(2))
mesh = dist.init_device_mesh("cpu", (2,))
sharded = DTensor.from_local(torch.arange(2.0) + dist.get_rank(), mesh, [Partial()]).redistribute(mesh, [Shard(0)])
assert sharded.full_tensor().tolist() == [1, 3]
dist.monitored_barrier()
dist.destroy_process_group(dist.new_group())

optimizer = pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, sys.argv[1])
for step in range(4):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    if str(step) in sys.argv[2:]:
        with optimizer.consensus():
            pass
if "finish" in sys.argv:
    optimizer.finish()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "num_warnings"),
    [("lasgd", 1), ("sgp 1 finish", 1), ("lasgd finish", 0), ("lasgd 3", 0), ("allreduce", 0)],
)
def test_a_model_loads_from_rank_0_and_the_exit_says_if_its_last_steps_had_no_consensus(
    arguments, num_warnings, tmp_path
):
    (tmp_path / "script.py").write_text(SCRIPT)
    command = launched(2, python("script.py", *arguments.split()), "torchrun")
    finished = run_command(command, cwd=tmp_path, env=SOURCES)
    assert finished.exit_code == 0, finished.output
    assert finished.output.count("has not entered consensus() after its last step") == num_warnings


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_first_command_of_the_readme_lowers_the_held_out_loss(checkout, monkeypatch):  # noqa: F811
    """The job is shortened, and the lines before it are left to the tests of the installed package."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert "pushreduce" not in (ROOT / "examples" / "small_gpt.py").read_text()
    *_, command = the_only("first_command").splitlines()
    output = run(f"{command} --steps 40 --batch-size 16", checkout)
    first, last = map(float, re.findall(r"(?m) [24]0 +[\d.]+ +([\d.]+)$", output))
    assert "'eval_loss'" not in output
    assert "loss_type" not in output
    assert last < first
    assert (checkout / "runs/small_gpt/model.safetensors").is_file()


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_tutorial_works_on_one_machine(checkout, monkeypatch):  # noqa: F811
    """A folder with a tiny model has the name of the Hub's model, so the commands run as they are written."""
    from test_examples import CHAT_TEMPLATE
    from tiny_pretrained import save_model

    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    save_model(checkout / "HuggingFaceTB" / "SmolLM2-135M-Instruct", chat_template=CHAT_TEMPLATE)
    for name in ("make_chats.py", "ask.py"):
        (checkout / name).write_text(*blocks(name, TUTORIAL))
    script = (ROOT / "examples" / "finetune.py").read_text()
    assert "pushreduce" not in script
    (checkout / "finetune.py").write_text(script)
    output = run("\n".join(blocks("tutorial", TUTORIAL)), checkout)
    first, *_, last = map(float, re.findall(r"'loss': '?([\d.]+)", output))
    assert last < first


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_recipe_learns_the_chats_and_its_run_resumes_from_elsewhere(checkout, monkeypatch):  # noqa: F811
    from tiny_pretrained import save_model

    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    save_model(checkout / "HuggingFaceTB" / "SmolLM2-135M")
    for name in ("make_chats.py", "ask.py"):
        (checkout / name).write_text(*blocks(name, TUTORIAL))
    train = "pushreduce train --recipe lora --data-dir chats.jsonl --run-dir runs/laptop --epochs 5"
    train += " --learning-rate 1e-3 --evaluate-every-epochs 1"
    output = run(f"python make_chats.py\n{train}\npython ask.py runs/laptop/model When?", checkout)
    summary = json.loads((checkout / "runs/laptop/summary.json").read_text())
    assert summary["validation_loss"] < summary["validation_loss_before"]
    assert "consensus" not in output.split("final model:")[0]

    (command,) = re.findall(r"in total:\n  (.*runs/laptop.*) N\n", output)
    (elsewhere := checkout / "elsewhere").mkdir()
    run(f"PATH={shlex.quote(str(checkout / 'warm'))}:$PATH\n{command} {summary['epochs'] + 1}", elsewhere)
    assert json.loads((checkout / "runs/laptop/summary.json").read_text())["epochs"] > summary["epochs"]


@pytest.mark.slow
def test_auto_takes_its_own_pace_if_it_is_told_to_and_resumes_with_the_same_command(tmp_path):
    options = "--algorithm auto --pace own --model mlp --run-dir run --auto-resume --epochs".split()
    for epochs in "12":
        command = launched(2, python(str(ROOT / "src/train.py"), *options, epochs), "torchrun")
        finished = run_command(command, cwd=tmp_path, env=SOURCES)
        assert finished.exit_code == 0, finished.output
    assert "pace: own" in (tmp_path / "run/settings.yaml").read_text()
    assert json.loads((tmp_path / "run/summary.json").read_text())["epochs"] >= 2


@pytest.mark.slow
def test_the_curves_of_a_run_reach_mlflow_and_wandb(checkout, monkeypatch):  # noqa: F811
    offline = {
        "WANDB_MODE": "offline",
        "WANDB_ERROR_REPORTING": "false",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "MLFLOW_ALLOW_FILE_STORE": "true",
        "MLFLOW_TRACKING_URI": (checkout / "mlruns").as_uri(),
    }
    for name, value in offline.items():
        monkeypatch.setenv(name, value)
    checks = """
last = json.load(open("runs/first/summary.json"))["validation_loss"]
logged = mlflow.get_run(mlflow.last_active_run().info.run_id).data.metrics
for found in (logged, summary):
    assert any(abs(found[tag] - last) < 1e-5 for tag in found if "loss" in tag), found
"""
    script = "".join(blocks("trackers", ROOT / "docs" / "training.md"))
    (checkout / "export.py").write_text(f"import json\n{script}    summary = dict(run.summary)\n{checks}")
    run("pushreduce train --model mlp --epochs 2 --run-dir runs/first\npython export.py", checkout)
    assert list(checkout.glob("wandb/offline-run-*/*.wandb"))
