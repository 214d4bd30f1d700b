"""`pushreduce run` on loopback, where each host has a folder of its own. The reference is the script alone."""

import json
import os
import re
import sys
from pathlib import Path

import pytest
import torch
from launch import Job, python, run_command, with_warm_workers
from ports import reserve_port
from safetensors.torch import load_file
from tiny_pretrained import save_chats, save_model, save_rows

SCRIPTS = Path(__file__).with_name("unchanged")
FINETUNE = str(SCRIPTS / "finetune.py")
EXACT = ("--algorithm", "allreduce")
SECONDS = 600
PYTHONS = os.environ.get("PUSHREDUCE_TEST_OTHER_PYTHON", sys.executable), sys.executable
"""scripts/test_lower_bounds.sh gives the hosts different versions of everything."""
WITHOUT_COST = """
import hashlib
from pushreduce.cli.main import main
from pushreduce.run.agent import agent, rendezvous
rendezvous._SECONDS_TO_REGROUP = -1e9
agent._SECONDS_TO_LOOK_AROUND = 0
agent._SECONDS_TO_RECONNECT = 2
hashlib.scrypt = lambda secret, scrypt=hashlib.scrypt, **options: scrypt(secret, **options | {"n": 2})
main()
"""
"""The command, for jobs that are too short to repay any restart, on hosts that answer at once or never again.

Nobody tries to guess their secret, so deriving the key from it need not be slow.
"""


class Hosts:
    def __init__(self, folder, *, is_cold=False):
        self._is_cold = is_cold
        self._folder = folder
        self._list = ",".join(f"127.0.0.1:{reserve_port()}" for _ in range(2))
        self.jobs = []

    def disk(self, host):
        (folder := self._folder / str(host)).mkdir(exist_ok=True)
        return folder

    def start(self, host, *words):
        program = ["-c", WITHOUT_COST, "run", "--hosts", self._list, *words]
        command = [PYTHONS[host], *program]
        variables = {"PUSHREDUCE_SECRET": "a secret of these tests", "OMP_NUM_THREADS": "1"}
        variables["PUSHREDUCE_PORT"] = self._list.split(",")[host].partition(":")[2]
        if not self._is_cold and PYTHONS[host] == sys.executable:
            variables = with_warm_workers(variables)
            if "--setting" in words:  # Only then does the agent import torch.
                command = python(*program, relays_signals=True)
        self.jobs.append(Job(command, self.disk(host), variables, self._folder / f"{len(self.jobs)}.log"))
        return self.jobs[-1]

    def start_both(self, *words):
        return [self.start(host, *words) for host in range(2)]

    def assert_as_alone(self, words, file="out/model.safetensors", tolerance=1e-5):
        done = run_command(python(*words), cwd=self.disk("alone"), timeout_seconds=SECONDS)
        assert done.exit_code == 0, done.output
        load = torch.load if file.endswith(".pt") else load_file
        for host in range(2):
            own, alone = (load(self.disk(each) / file) for each in (host, "alone"))
            torch.testing.assert_close(own, alone, atol=tolerance, rtol=0)

    def logged(self, host, name):
        history = json.loads((self.disk(host) / "out" / "trainer_state.json").read_text())["log_history"]
        return {each["step"]: each[name] for each in history if name in each}


@pytest.fixture
def hosts(tmp_path, request):
    yield (hosts := Hosts(tmp_path, is_cold=request.node.get_closest_marker("cold") is not None))
    for each in hosts.jobs:
        each.kill()


def finish(jobs, exit_code=0):
    results = [each.finish(SECONDS) for each in jobs]
    assert {each.exit_code for each in results} == {exit_code}, "\n=====\n".join(
        each.output for each in results
    )
    return [each.output for each in results]


def warnings_in(*outputs):
    """Returns the lines with a warning, except that of a low speed-up, which tiny jobs on shared cores get."""
    lines = "".join(outputs).splitlines()
    return [
        line
        for line in lines
        if re.search("warning:|UserWarning", line) and "The largest delay is" not in line
    ]


def await_text(job, text):
    job.wait_until(lambda: text in job.output, SECONDS)


@pytest.mark.slow
def test_a_trainer_on_three_processes_gives_one_machines_model_and_logs(hosts):
    jobs = [hosts.start(host, *EXACT, "--processes", str(host + 1), FINETUNE) for host in range(2)]
    assert not warnings_in(*finish(jobs))
    hosts.assert_as_alone([FINETUNE])
    for name in ("loss", "eval_loss"):
        assert hosts.logged(1, name) == pytest.approx(hosts.logged("alone", name), rel=1e-4)
    assert [each.name for each in hosts.disk(0).iterdir()] == ["out"]


@pytest.mark.slow
@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_a_step_whose_batches_differ_between_the_hosts_is_computed_again(hosts, library):
    script = [str(SCRIPTS / "late_difference.py"), library]
    assert "the first host sends its own" in "".join(finish(hosts.start_both(*EXACT, *script)))
    hosts.assert_as_alone(script, "result.pt", 1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("has_workers", [False, True])
def test_other_data_is_named_before_the_first_step(hosts, has_workers):
    # The script has no guard for `__main__`, so every loader's process must be forked.
    forked = {"dataloader_num_workers": 1, "dataloader_multiprocessing_context": "fork"}
    script = [FINETUNE, "--arguments", json.dumps(forked if has_workers else {})]
    for output in finish([hosts.start(0, *script), hosts.start(1, *script, "--same-rows")], 2):
        assert "error: the training set is 50 samples (digest" in output
        assert "step 1 done" not in output


def test_a_divided_loop_gives_one_machines_model(hosts):
    script = [str(SCRIPTS / "loop.py")]
    finish(hosts.start_both(*script, "divided"))
    hosts.assert_as_alone(script, "model.pt")


@pytest.mark.slow
@pytest.mark.cold
def test_a_loop_without_the_lines_ends_at_its_first_step(hosts):
    for output in finish(hosts.start_both(str(SCRIPTS / "loop.py")), 2):
        assert output.count("pushreduce.DividedStep(model, optimizer)") == 1
    assert not list(hosts.disk(0).iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("method", ["sft", "dpo"])
def test_the_commands_of_trl_give_one_machines_adapters(hosts, method, tmp_path, monkeypatch):
    answers = [f" {each * each}" + " indeed" * (each % 4) for each in range(24)]
    columns = (
        {"completion": each} if method == "sft" else {"chosen": each, "rejected": " no"} for each in answers
    )
    (tmp_path / "data").mkdir()
    save_rows(
        tmp_path / "data" / "train.jsonl",
        [{"prompt": f"square {i}", **each} for i, each in enumerate(columns)],
    )
    options = (
        f"{method} --model_name_or_path {save_model(tmp_path / 'model')} --dataset_name {tmp_path / 'data'}"
    )
    options += (
        " --use_peft --lora_dropout 0 --use_cpu --bf16 false --optim sgd --learning_rate 0.5 --output_dir out"
    )
    outputs = finish(hosts.start_both(*EXACT, "trl", *options.split()))
    assert not [line for line in warnings_in(*outputs) if "pushreduce: warning" in line]
    script = [str(Path(sys.executable).with_name("trl")), *options.split()]
    # TRL 0.24 makes the adapters before it sets a seed, so the reference needs that of `run`.
    (tmp_path / "sitecustomize.py").write_text("import torch; torch.manual_seed(0)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    hosts.assert_as_alone(script, "out/adapter_model.safetensors")


@pytest.mark.slow
def test_the_lora_recipe_gives_one_machines_adapters(hosts, tmp_path):
    save_chats(tmp_path / "chats.jsonl")
    words = ["-m", "pushreduce", "train", *EXACT, "--recipe", "lora", "--max-steps", "4", "--run-dir", "out"]
    words += ["--model", str(save_model(tmp_path / "model")), "--data-dir", str(tmp_path / "chats.jsonl")]
    outputs = finish(hosts.start_both(*words))
    assert "the job has finished" in outputs[1]
    command = python(*words) if PYTHONS[0] == sys.executable else [PYTHONS[0], *words]
    alone = run_command(command, cwd=hosts.disk("alone"), timeout_seconds=SECONDS)
    assert alone.exit_code == 0, alone.output
    adapters = (load_file(hosts.disk(each) / "out/model/adapter_model.safetensors") for each in (0, "alone"))
    torch.testing.assert_close(*adapters, atol=1e-5, rtol=0)


@pytest.mark.slow
def test_a_gpu_and_a_cpu_train_together(hosts):
    finish(hosts.start_both(str(SCRIPTS / "mixed_devices.py")))


@pytest.mark.slow
def test_a_script_that_fails_at_once_ends_a_host_that_has_just_started(hosts):
    first = hosts.start(0, "false")
    await_text(first, "waiting for 2 hosts")
    for output in finish([first, hosts.start(1, "false")], 1):
        assert "the script has ended with code 1" in output


@pytest.mark.slow
def test_an_algorithm_that_the_program_would_ignore_is_refused(hosts):
    for output in finish(hosts.start_both("--algorithm", "auto", "-m", "pushreduce", "train"), 2):
        assert output.count("this program chooses its own algorithm") == 1


@pytest.mark.slow
def test_a_loop_is_refused_for_a_setting_of_its_model(hosts):
    for host in range(2):
        text = (
            (SCRIPTS / "loop.py")
            .read_text()
            .replace("loader = D", "model.scale = len(sys.argv[-1])\nloader = D")
        )
        (hosts.disk(host) / "loop.py").write_text(text)
    jobs = [hosts.start(host, "loop.py", "divided", "--token", "hush" * (host + 1)) for host in range(2)]
    for output in finish(jobs, 2):
        assert re.search("error: the model's scale is 4 on .* but 8 on", output)
        assert "hush" not in output
