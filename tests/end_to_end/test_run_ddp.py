"""`pushreduce run --ddp`, on loopback hosts and under launchers. The reference is the same script under torchrun."""

import re

import pytest
import test_run
import torch
from launch import launched, python, run_command, run_under_launcher
from safetensors.torch import load_file
from slow_cases import slow
from test_run import EXACT, SCRIPTS, SECONDS, finish, hosts, warnings_in  # noqa: F401

SCRIPT = str(SCRIPTS / "for_torchrun.py")
FORECAST = ("--algorithm", "pipesgd", "--setting", "forecast=true", "--setting", "compression=4bit:hadamard")
HIDDEN = "usual scaler fused_scaler skipping subclass static_graph two_wrappers two_optimizers".split()
FEW_STEPS = {"NUM_STEPS": "14"}
"""The script then still has its step with an overflow. Tests that need no forecast to settle take no more."""
TRAINER = """
import torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": (super().forward(inputs) - labels).square().mean()}

torch.manual_seed(0)
rows = [{"inputs": each, "labels": each.tanh()} for each in torch.randn(64, 4)]
trainer = Trainer(Model(4, 4), TrainingArguments("out", learning_rate=0.01), train_dataset=rows)
trainer.train()
trainer.save_model()
"""
FOLDS = """
import torch, torch.distributed as dist
from torch.nn.utils import parameters_to_vector

dist.init_process_group("gloo")
for fold in range(2):
    torch.manual_seed(fold)
    net = torch.nn.Linear(32, 8)
    start = parameters_to_vector(net.parameters()).detach().clone()
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.Adam(net.parameters(), 0.01)
    for batch in torch.randn(11, 2, 4, 32):
        model(batch[dist.get_rank()]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    own = parameters_to_vector(net.parameters()).detach()
    dist.all_reduce(mean := own / 2)
    print("real distance", 100 * float((own - mean).norm() / (mean - start).norm()), flush=True)
    if dist.get_rank() == 0:
        torch.save(net.state_dict(), "last.pt")
    dist.barrier()
    net.load_state_dict(torch.load("last.pt"))
"""
COUNTING_BYTES = """
from pushreduce.cli.main import main
from pushreduce.communication.encrypted.reliable import Channel

def send_and_count(self, address, data, send=Channel.send, log=open("sent.txt", "w")):
    if " agent " not in address:  # The saved results travel too, and hold the whole model.
        print(len(data), file=log, flush=True)
    send(self, address, data)

Channel.send = send_and_count
main()
"""


def under_torchrun(folder, habits, num_ranks=2, **variables):
    command = launched(num_ranks, python(SCRIPT, *habits), "torchrun")
    done = run_command(command, cwd=folder, timeout_seconds=SECONDS, env=variables)
    assert done.exit_code == 0, done.output
    return torch.load(folder / "rank0.pt")


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    return under_torchrun(tmp_path_factory.mktemp("torchrun"), ["usual"])


@pytest.fixture
def few_steps(monkeypatch):
    monkeypatch.setenv("NUM_STEPS", FEW_STEPS["NUM_STEPS"])


def distance(own, expected):
    return float(torch.dist(own["end"], expected["end"]) / torch.dist(expected["end"], expected["start"]))


def results_of(hosts):  # noqa: F811
    return [torch.load(hosts.disk(rank) / f"rank{rank}.pt") for rank in range(2)]


def assert_same_branches(results):
    """One rank has overflowed once, and all must have skipped one and the same step."""
    first = results[0]
    assert len(first["skipping"]["skipped"]) == 1
    assert set(first["scaler"]["scales"]) == {1024, 512}
    for each in results:
        assert each["skipping"]["skipped"] == first["skipping"]["skipped"]
        assert each["scaler"]["scales"] == first["scaler"]["scales"]


@pytest.mark.slow
@pytest.mark.usefixtures("few_steps")
def test_allreduce_gives_ddps_weights_on_hosts_of_unequal_size(hosts, tmp_path, monkeypatch):  # noqa: F811
    habits = [*HIDDEN, "gan", "clipping_by_value"]
    expected = under_torchrun(tmp_path, habits, 3)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5")
    words = ["--ddp", *EXACT, SCRIPT, *habits, "hook"]
    output, _ = finish([hosts.start(host, "--processes", str(host + 1), *words) for host in range(2)])
    last = torch.load(hosts.disk(1) / "rank2.pt")
    for name in habits:
        assert distance(last[name], expected[name]) < 1e-4, name
    assert list(last["variables"].values()) == ["2", "3", "1", "2", "1", "4,5"]
    assert "you get the same model as DDP's" in output


@pytest.mark.slow
@pytest.mark.parametrize("name", ["forecast", "streaming"])
def test_a_name_that_chooses_its_settings_takes_over(hosts, reference, name):  # noqa: F811
    output, _ = finish(hosts.start_both("--ddp", "--algorithm", name, SCRIPT, "usual"))
    assert f"{name} chose `" in output
    assert "Unlike under DDP" in output
    for each in results_of(hosts):
        assert 0 < distance(each["usual"], reference["usual"]) < 0.5


@pytest.mark.parametrize(
    ("launcher", "algorithm", "num_ranks"),
    [
        ("mpirun", "lasgd", 2),
        slow("horovodrun", "lasgd", 4),
        slow("mpirun", "sgp", 4),
        slow("torchrun", "localsgd", 2),
    ],
)
def test_the_papers_algorithms_train_it_under_a_launcher(tmp_path, reference, launcher, algorithm, num_ranks):
    words = ["--ddp", "--algorithm", algorithm, SCRIPT, "usual", "scaler", "skipping"]
    done = run_under_launcher(num_ranks, words, launcher, cwd=tmp_path, timeout_seconds=SECONDS)
    assert done.exit_code == 0, done.output
    results = [torch.load(tmp_path / f"rank{rank}.pt") for rank in range(num_ranks)]
    assert_same_branches(results)
    for rank, each in enumerate(results):
        assert distance(each["usual"], reference["usual"]) < 0.5
        assert list(each["variables"].values())[:3] == [str(rank), str(num_ranks), str(rank)]
    assert f"with {algorithm}, you get a different model from DDP's" in done.output
    assert "their distance from the ranks' mean" in done.output


@pytest.mark.slow
@pytest.mark.usefixtures("few_steps")
def test_a_checkpoint_that_only_the_first_host_has_is_named(hosts):  # noqa: F811
    words = ["--ddp", *FORECAST, SCRIPT, "usual"]
    finish(hosts.start_both(*words))
    saved = (hosts.disk(0) / "optimizer.pt").read_bytes()
    (hosts.disk(0) / "checkpoint.pt").write_bytes(saved)
    for output in finish(hosts.start_both(*words), exit_code=2):
        assert "error: rank 0 has resumed from checkpoint.pt, but rank 1 has not" in output
    (hosts.disk(1) / "checkpoint.pt").write_bytes(saved)
    assert not warnings_in(*finish(hosts.start_both(*words)))


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), FORECAST], ids=["auto", "forecast"])
def test_a_frozen_base_does_not_cross_the_link(hosts, monkeypatch, options):  # noqa: F811
    monkeypatch.setattr(test_run, "WITHOUT_COST", COUNTING_BYTES)
    finish(hosts.start_both("--ddp", *options, SCRIPT, "frozen_base"))
    for host in range(2):
        num_bytes = sum(map(int, (hosts.disk(host) / "sent.txt").read_text().split()))
        assert 20_000 < num_bytes < 1_000_000


@pytest.mark.slow
@pytest.mark.cold
def test_a_killed_rank_is_named_with_its_signal(hosts):  # noqa: F811
    _, output = finish(hosts.start_both("--ddp", SCRIPT, "killed"), exit_code=2)
    assert re.search(r"the script has crashed on (?!this host).+ with signal 9", output), output


@pytest.mark.slow
def test_a_script_that_resumes_goes_on_without_a_lost_host(hosts, monkeypatch):  # noqa: F811
    monkeypatch.setenv("STEP_SECONDS", "0.1")
    first, second = hosts.start_both("--ddp", "--script-resumes", *FORECAST, SCRIPT, "usual")
    first.wait_until(lambda: "you get nearly" in first.output, SECONDS)
    second.kill()
    (output,) = finish([first])
    assert "as torchrun would with 1 rank" in output
    assert torch.load(hosts.disk(0) / "rank0.pt")["variables"]["WORLD_SIZE"] == "1"


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize("before_training", ["", "trainer.evaluate(rows)\n"], ids=["plain", "evaluated"])
def test_a_trainer_comes_through_its_own_ddp_path(hosts, tmp_path, before_training):  # noqa: F811
    (file := tmp_path / "trainer.py").write_text(TRAINER)
    script = str(file)
    command = launched(2, python(script), "torchrun")
    done = run_command(command, cwd=tmp_path, timeout_seconds=SECONDS, env={"ACCELERATE_USE_CPU": "true"})
    assert done.exit_code == 0, done.output
    file.write_text(TRAINER.replace("trainer.train()", before_training + "trainer.train()"))
    finish(hosts.start_both("--ddp", *EXACT, script))
    own, expected = (load_file(each / "out/model.safetensors") for each in (hosts.disk(0), tmp_path))
    torch.testing.assert_close(own, expected, atol=1e-5, rtol=0)


@pytest.mark.slow
def test_the_closing_lines_describe_the_training_and_not_what_follows(hosts, tmp_path):  # noqa: F811
    (script := tmp_path / "folds.py").write_text(FOLDS)
    options = ["--algorithm", "localsgd", "--setting", "local_steps=4", "--setting", "worker=host"]
    output, _ = finish(hosts.start_both("--ddp", *options, str(script)))
    real = max(map(float, re.findall(r"real distance (\S+)", output)))
    assert float(re.search(r"the ranks' mean was (\S+)%", output)[1]) == pytest.approx(real, rel=0.05)
