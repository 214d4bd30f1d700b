"""FSDP2's hybrid sharding is compressed, under `run --ddp` and after `compress_gradients`. The reference is torch's."""

# ruff: noqa: F811

import shutil
import sys
from pathlib import Path

import pytest
import torch
from launch import run_command
from safetensors.torch import load_file
from slow_cases import slow
from test_documents import commands_of, the_only
from test_run import EXACT, SCRIPTS, SECONDS, finish, hosts, warnings_in  # noqa: F401
from test_run_ddp_directory import under_torchrun
from tiny_pretrained import save_model, save_rows

pytestmark = pytest.mark.slow

SCRIPT = str(SCRIPTS / "hybrid_sharding.py")
FOUR_BITS = ("--algorithm", "allreduce", "--setting", "compression=4bit:factored")
FULLY_SHARDED = """
import torch._dynamo  # As Lightning does. That imports FSDP before it is complete itself.
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
fully_shard(torch.nn.Linear(4, 4))(torch.ones(1, 4)).sum().backward()
"""


def results_in(folder):
    return [torch.load(folder / f"results-{rank}.pt") for rank in range(4)]


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    under_torchrun(folder := tmp_path_factory.mktemp("torchrun"), SCRIPT, num_ranks=4)
    return results_in(folder)


def assert_near(results, reference, bits):
    for habit, expected in reference[0]["changes"].items():
        change = results[0]["changes"][habit]
        assert all(torch.equal(each["changes"][habit], change) for each in results), habit
        distance = (change - expected).norm() / expected.norm()
        rounding = 5e-3 if "float16" in habit else 1e-5
        assert distance < rounding if bits == 32 else 1e-3 < distance < 0.05, (habit, distance)


@pytest.mark.parametrize(
    ("options", "bits"), [(EXACT, 32), (FOUR_BITS, 4), slow((*FOUR_BITS, "--trusted-network"), 4)]
)
def test_an_unchanged_program_gets_torchs_weights_or_nearly(hosts, reference, options, bits):
    outputs = finish(hosts.start_both("--ddp", "--processes", "2", *options, SCRIPT))
    assert not warnings_in(*outputs)
    results = results_in(hosts.disk(0))
    assert_near(results, reference, bits)
    for own, expected in zip(results, reference, strict=True):
        torch.testing.assert_close(own["calls"], expected["calls"])
        assert own["groups"] == ["--trusted-network" in options, True]


@pytest.mark.parametrize("bits", [32, 4])
def test_one_call_does_the_same_under_torchrun(tmp_path, reference, bits):
    under_torchrun(tmp_path, SCRIPT, str(bits), num_ranks=4)
    assert_near(results_in(tmp_path), reference, bits)


@pytest.mark.cold
def test_a_job_that_shards_across_hosts_is_told_how_to_gain(hosts, tmp_path):
    (script := tmp_path / "fully_sharded.py").write_text(FULLY_SHARDED)
    output, _ = finish(hosts.start_both("--ddp", str(script)))
    assert "nothing is compressed" in " ".join(output.replace("pushreduce:", "").split())


def test_the_manuals_call_runs(tmp_path):
    on_two_hosts = the_only("sharded_call").replace('os.environ["LOCAL_WORLD_SIZE"]', "1")
    (script := tmp_path / "train.py").write_text(on_two_hosts)
    assert "the same model as FSDP2's" in under_torchrun(tmp_path, str(script))


@pytest.mark.cold
def test_the_manuals_trl_command_trains_saves_and_resumes(hosts, tmp_path, monkeypatch):
    *exports, command = commands_of(the_only("sharded_trl"))
    for export in exports:
        monkeypatch.setenv(*export.removeprefix("export ").split("="))
    monkeypatch.setenv("PYTHONPATH", str(SCRIPTS / "fsdp_on_cpus"), prepend=":")
    (data := tmp_path / "data").mkdir()
    rows = [{"prompt": f"square {each}", "completion": f" {each * each}"} for each in range(96)]
    save_rows(data / "train.jsonl", rows)
    # The later options replace the manual's model and data.
    options = (
        f"--model_name_or_path {save_model(tmp_path / 'model')} --dataset_name {data} --use_cpu --bf16 false"
    )
    options += (
        " --lora_r 32 --lora_dropout 0 --adam_epsilon 1 --learning_rate 0.5 --max_steps 8 --save_steps 4"
    )
    words = [*command.partition(".sft ")[2].split(), *options.split()]
    reference = [
        str(Path(sys.executable).with_name("trl")),
        "sft",
        *words,
        "--nproc_per_node",
        "4",
        "--standalone",
    ]
    done = run_command(reference, cwd=hosts.disk("torchrun"), timeout_seconds=SECONDS)
    assert done.exit_code == 0, done.output
    expected = load_file(hosts.disk("torchrun") / "out/adapter_model.safetensors")

    def train(*more):
        program = "-m", "trl.scripts.sft", *words, *more
        outputs = finish(hosts.start_both("--ddp", "--processes", "2", *FOUR_BITS, *program))
        assert not [line for line in warnings_in(*outputs) if "pushreduce: warning" in line]
        assert "4bit:factored" in outputs[0]
        for host in range(2):
            found = load_file(hosts.disk(host) / "out/adapter_model.safetensors")
            # These matrices begin at zero.
            names = [name for name in expected if "lora_B" in name]
            own, exact = (torch.cat([each[name].flatten() for name in names]) for each in (found, expected))
            assert 0 < (own - exact).norm() / exact.norm() < 0.1

    train()
    for host in range(2):
        shutil.rmtree(hosts.disk(host) / "out/checkpoint-8")
        (hosts.disk(host) / "out/adapter_model.safetensors").unlink()
    saved_at = (hosts.disk(0) / "out/checkpoint-4/trainer_state.json").stat().st_mtime_ns
    train("--resume_from_checkpoint", "out/checkpoint-4")
    assert (hosts.disk(0) / "out/checkpoint-4/trainer_state.json").stat().st_mtime_ns == saved_at
