"""Hosts that join a job with the same command. They are processes of this machine, with a port each."""

import json
import os
import re
import signal
import sys
from contextlib import ExitStack
from textwrap import indent

import pytest
import torch
from launch import ROOT, TRAIN, launched, python, start_command
from ports import reserve_port
from slow_cases import slow
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from pushreduce.engine.membership.ledger import Ledger
from pushreduce.training.reporting.metrics import read_records

SECRET, NUM_IMAGES = "a secret for tests", 1433
IMAGES_OF_EXAMPLE = 1541
ENDLESS = "--epochs", "1000"


class Hosts:
    def __init__(self, folder, stack):
        self.folder, self._stack, self._num_started = folder, stack, 0
        self.listed = ",".join(f"localhost:{reserve_port()}" for _ in range(2))

    def start(self, command, **variables):
        self._num_started += 1
        env = {"PYTHONPATH": str(ROOT / "src"), "PUSHREDUCE_SECRET": SECRET, "PUSHREDUCE_BACKEND": "torch"}
        log = self.folder / f"{self._num_started}.log"
        return self._stack.enter_context(
            start_command(command, log=log, cwd=self.folder, env=env | variables)
        )

    def train(self, name, *options, num_ranks=1, **variables):
        common = "--algorithm auto --optimizer adamw --base-lr 0.004 --emulated-step-seconds 0.05".split()
        program = [str(TRAIN), *common, "--join", self.listed, "--run-dir", name, *options]
        return self.start(on_ranks(num_ranks, *program), **variables)


def on_ranks(num_ranks, *program):
    """Returns the command of a host. torchrun starts cold, because the tests find the ranks among its children."""
    rank = python(*program, relays_signals=True)
    if num_ranks == 1:
        return rank
    return ["torchrun", "--standalone", "--nproc-per-node", str(num_ranks), "--no-python", *rank]


@pytest.fixture
def hosts(tmp_path):
    with ExitStack() as stack:
        yield Hosts(tmp_path, stack)


def until_shown(job, text, count=1):
    job.wait_until(lambda: job.output.count(text) >= count)


def process_of(job):
    (process,) = job.rank_processes().values()
    return process


def stop(*jobs):
    for job in jobs:
        process_of(job).terminate()
    for job in jobs:
        finished = job.finish()
        assert finished.exit_code == 128 + signal.SIGTERM, finished.output


def evaluations(folder):
    return [each for each in read_records(folder / "metrics.rank0.jsonl") if each["kind"] == "evaluation"]


def assert_same_model(jobs, folders, num_samples, num_early=0, max_loss=0.2):
    """A rank of a sharded host may take a batch from beyond the end, so that another can use its last one."""
    for job in jobs:
        finished = job.finish()
        assert finished.exit_code == 0, finished.output
    first, *others = (torch.load(each / "model.pt") for each in folders)
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)
    for folder in folders:
        assert num_samples <= evaluations(folder)[-1]["samples"] < num_samples + 32 * (1 + num_early)
        assert evaluations(folder)[-1]["validation_loss"] < max_loss


def script_of_manual(epochs=20, step_seconds=0.0):
    """Returns the example with the manual's lines to join and resume. It takes the hosts and a checkpoint."""
    page = (ROOT / "docs" / "slowest_links.md").read_text()
    wrap, load, save = re.findall(r"```python\n(.*?)```", page, flags=re.DOTALL)
    script = (ROOT / "examples" / "plain_loop.py").read_text()
    for old, new in {
        "import os\n": "import os, sys, time\n",
        "EPOCHS = 10": f"EPOCHS = {epochs}",
        'optimizer = pushreduce.DistributedOptimizer(optimizer, model, "auto")\n': "",
        "loader, scheduler = optimizer.prepare(loader, scheduler)\n": wrap.replace(
            '"node0,node1"', "sys.argv[1]"
        ),
        "for _ in": f"path = sys.argv[2]\n{load}for _ in",
        "scheduler.step()\n": f"scheduler.step(); time.sleep({step_seconds})\n{indent(save, '    ')}",
        'torch.save(model.state_dict(), "runs/plain_loop/model.pt")': (
            "loss = nn.functional.cross_entropy(model(inputs), targets).item()"
        ),
    }.items():
        assert script.count(old) == 1, old
        script = script.replace(old, new)
    report = 'print(f"After {optimizer.global_samples} samples, the loss is {loss:.6f}.")'
    return f"{script}if pushreduce.rank() == 0:\n    {report}\n"


@pytest.mark.parametrize("epochs", [5, slow(20)])
def test_the_manuals_script_gives_hosts_of_one_and_two_ranks_one_model_from_every_sample(hosts, epochs):
    (hosts.folder / "script.py").write_text(script_of_manual(epochs))
    commands = python("script.py"), launched(2, python("script.py"), "torchrun")
    losses = []
    for job in [hosts.start([*each, hosts.listed, name]) for each, name in zip(commands, "ab", strict=True)]:
        finished = job.finish()
        assert finished.exit_code == 0, finished.output
        assert "trains alone" not in finished.output
        assert "arning" not in finished.output.replace("learning", "")
        losses += re.findall(
            rf"After {epochs * IMAGES_OF_EXAMPLE} samples, the loss is ([\d.]+)\.", finished.output
        )
    assert losses[0] == losses[1]
    assert float(losses[0]) < 0.3


def sharded(script):
    script = re.sub(r"    optimizer.finish\(\)\n(    .*\n)+", "", script)  # Shards are saved in another way.
    shard = "torch.distributed.fsdp.fully_shard(model, mesh=pushreduce.host_mesh('cpu'))"
    return (
        script.replace("import torch\n", "import torch.distributed.fsdp\n")
        .replace("pushreduce.init()", "pushreduce.init(worker='host')")
        .replace("optimizer = torch.optim", f"{shard}\noptimizer = torch.optim")
    )


@pytest.mark.slow
@pytest.mark.parametrize("other", ["plain", "sharded"])
def test_a_script_that_shards_its_model_joins_a_job(hosts, other):
    script = script_of_manual(7)
    (hosts.folder / "plain.py").write_text(script)
    (hosts.folder / "sharded.py").write_text(sharded(script))
    losses = []
    for job in [
        hosts.start(launched(2, python(f"{each}.py", hosts.listed, name), "torchrun"))
        for each, name in (("sharded", "a"), (other, "b"))
    ]:
        finished = job.finish()
        assert finished.exit_code == 0, finished.output
        losses += re.findall(
            rf"After {7 * IMAGES_OF_EXAMPLE} samples, the loss is ([\d.]+)\.", finished.output
        )
    assert losses[0] == losses[1]
    assert float(losses[0]) < 0.3


@pytest.mark.slow
def test_a_sharded_host_of_train_is_lost_and_returns(hosts):
    options = "--model", "mlp", "--epochs", "30", "--checkpoint-every-epochs", "2"
    a, b = hosts.train("a", *options, "--fsdp", num_ranks=2), hosts.train("b", *options)
    until_shown(a, "validation loss", 3)
    for each in a.rank_processes().values():
        each.kill()
    until_shown(b, ": lost, ")
    process_of(b).suspend()  # The run must not end while the other host starts.
    a = hosts.train("a", *options, "--fsdp", num_ranks=2)
    until_shown(a, "this host joins")
    process_of(b).resume()
    # The hosts have different learning rates, so this model's loss of about 0.2 depends on their shares of the steps.
    assert_same_model(
        [a, b], [hosts.folder / name for name in "ab"], 30 * NUM_IMAGES, num_early=1, max_loss=0.25
    )
    assert "resumed at epoch" in a.output


@pytest.mark.slow
def test_the_hosts_are_replaced_one_after_the_other(hosts):
    options = "--epochs", "30", "--evaluate-every-epochs", "2", "--checkpoint-every-epochs", "2"
    a, b = hosts.train("a", *options), hosts.train("b", *options)
    until_shown(a, "validation loss", 2)
    process_of(a).kill()
    until_shown(b, ": lost, ")
    process_of(b).suspend()  # The run must not end while the others start.
    a, c = hosts.train("a", *options), hosts.train("c", *options, num_ranks=2)
    until_shown(a, "this host joins")
    until_shown(c, "this host joins")
    process_of(b).resume()
    until_shown(a, "has received the model")
    until_shown(c, "has received the model")
    process_of(b).kill()
    assert_same_model([a, c], [hosts.folder / "a", hosts.folder / "c"], 30 * NUM_IMAGES)
    assert "resumed at epoch" in a.output
    steps = [
        each for each in read_records(hosts.folder / "a" / "metrics.rank0.jsonl") if each["kind"] == "step"
    ]
    assert sum("follows_gap" in each for each in steps) >= 2
    assert "drops the steps" not in b.output
    shown = evaluations(hosts.folder / "c")[-1]["hosts"]
    assert sorted(each["state"] for each in shown) == ["lost", "training", "training"]
    assert "localhost" not in json.dumps(shown)
    charts = EventAccumulator(str(hosts.folder / "c" / "tensorboard")).Reload()
    states = [
        charts.Scalars(f"per host/state, 0 lost to 3 training, host {each}")[-1].value for each in range(3)
    ]
    assert sorted(states) == [0, 3, 3]
    assert all(
        SECRET.encode() not in each.read_bytes() for each in (hosts.folder / "c").rglob("*") if each.is_file()
    )


@pytest.mark.slow
def test_a_host_that_differs_is_refused_and_the_job_does_not_notice(hosts):
    jobs = [hosts.train(name, *ENDLESS) for name in "ab"]
    until_shown(jobs[0], "membership 1")
    cases = [
        ((), {"PUSHREDUCE_SECRET": "another secret for tests"}, "has another secret: set PUSHREDUCE_SECRET"),
        (("--base-lr", "0.003"), {}, "--base-lr is 0.004 there and 0.003 here"),
        (("--dataset", "synthetic"), {}, "--dataset is digits there and synthetic here"),
        (("--model", "mlp"), {}, "the number of trainable weights is"),
    ]
    for number, (options, variables, message) in enumerate(cases):
        finished = hosts.train(f"other{number}", *ENDLESS, *options, **variables).finish()
        assert finished.exit_code == 2, finished.output
        assert message in finished.output.strip().splitlines()[-1]
        assert "membership" not in finished.output
    assert all("membership 2" not in job.output for job in jobs)
    stop(*jobs)


@pytest.mark.slow
def test_a_script_with_other_data_or_another_optimizer_is_refused(hosts):
    script = script_of_manual(100_000)

    def start(name, text):
        (hosts.folder / name).write_text(text)
        return hosts.start([*python(name), hosts.listed, f"{name}.pt"])

    jobs = [start(name, script) for name in ("a.py", "b.py")]
    until_shown(jobs[0], "membership 1")
    for old, new, message in [
        ("pixels / 16", "pixels / 255", "the checksum of some samples of the sampler's data set is"),
        ("lr=0.1", "lr=0.1, weight_decay=0.1", "the optimizer's weight_decay is 0 there and 0.1 here"),
    ]:
        finished = start("other.py", script.replace(old, new)).finish()
        assert finished.exit_code == 2, finished.output
        assert message in finished.output
    assert all("membership 2" not in job.output for job in jobs)


@pytest.mark.slow
def test_a_job_whose_hosts_have_all_stopped_resumes_with_every_batch_once(hosts):
    jobs = [hosts.train(name, *ENDLESS) for name in "ab"]
    until_shown(jobs[0], "validation loss")
    stop(*jobs)
    epochs = round(evaluations(hosts.folder / "a")[-1]["epoch"]) + 6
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


RANDOM_BUFFER = """
import sys, torch, pushreduce

pushreduce.init()
model = torch.nn.Linear(4, 4)
model.register_buffer("projection", torch.randn(1))
optimizer = pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, "auto", join=sys.argv[1])
for _ in pushreduce.SharedBatchSampler(range(40), 1, optimizer, epochs=1):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
optimizer.finish()
sys.stdout.write(f"projection {model.projection.item()}\\n")
"""


@pytest.mark.slow
def test_all_ranks_of_all_hosts_get_the_jobs_buffers(hosts):
    (hosts.folder / "script.py").write_text(RANDOM_BUFFER)
    jobs = [hosts.start(launched(2, python("script.py", hosts.listed), "torchrun")) for _ in range(2)]
    values = [each for job in jobs for each in re.findall(r"projection (\S+)", job.finish().output)]
    assert values == values[:1] * 4
    assert values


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
    options = "--epochs", "5"
    assert_same_model([hosts.train(name, *options) for name in "ab"], [hosts.folder / "a"], 5 * NUM_IMAGES)
    late = hosts.train("c", *options)
    until_shown(late, "this host is localhost")
    assert_same_model(
        [hosts.train("a", *options), late], [hosts.folder / name for name in "abc"], 5 * NUM_IMAGES
    )


@pytest.mark.slow
def test_the_manuals_script_resumes_after_all_hosts_were_killed(hosts):
    script = script_of_manual(step_seconds=0.01)
    (hosts.folder / "script.py").write_text(script)
    jobs = [hosts.start(python("script.py", hosts.listed, name)) for name in "ab"]
    saved = hosts.folder / "a"
    jobs[0].wait_until(
        lambda: (
            saved.exists() and torch.load(saved)["optimizer"]["pushreduce"]["samples"] > 3 * IMAGES_OF_EXAMPLE
        )
    )
    for job in jobs:
        job.kill()
    (hosts.folder / "b").unlink(missing_ok=True)
    # A round may end between `finish()` and `state_dict()`, so only the ledger has the exact count.
    ledger, _ = json.loads(torch.load(saved)["optimizer"]["pushreduce"]["own"]["ledger"])
    before = Ledger.from_list(ledger).version.samples
    counting = "optimizer.step()"
    (hosts.folder / "script.py").write_text(script.replace(counting, f"{counting}; print('used', len(x))"))
    outputs = [
        job.finish().output
        for job in [hosts.start([*python("script.py"), hosts.listed, name]) for name in "ba"]
    ]
    assert all(f"After {20 * IMAGES_OF_EXAMPLE} samples" in each for each in outputs), outputs
    assert sum(map(int, re.findall(r"used (\d+)", "".join(outputs)))) == 20 * IMAGES_OF_EXAMPLE - before


@pytest.mark.slow
@pytest.mark.skipif(
    "PUSHREDUCE_TEST_OTHER_PYTHON" not in os.environ, reason="see scripts/test_lower_bounds.sh"
)
def test_hosts_with_two_versions_of_torch_train_one_model(hosts):
    script = script_of_manual(step_seconds=0.01)
    (hosts.folder / "script.py").write_text(script + "print('torch', torch.__version__, optimizer.hosts)")
    pythons = sys.executable, os.environ["PUSHREDUCE_TEST_OTHER_PYTHON"]
    jobs = [
        hosts.start([each, "script.py", hosts.listed, name]) for each, name in zip(pythons, "ab", strict=True)
    ]
    output = "".join(each.finish().output for each in jobs)
    losses = list(
        map(float, re.findall(rf"After {20 * IMAGES_OF_EXAMPLE} samples, the loss is ([\d.]+)\.", output))
    )
    assert len(set(re.findall(r"torch (\d\S+)", output))) == len(losses) == 2, output
    assert losses[0] == pytest.approx(losses[1], rel=1e-3)
    assert losses[0] < 0.3
    assert min(map(int, re.findall(r"num_samples=(\d+)", output))) > IMAGES_OF_EXAMPLE
    assert "drops the steps" not in output


@pytest.mark.slow
def test_a_host_that_waits_alone_can_be_stopped_and_gives_up_in_the_end(hosts):
    job = hosts.train("a")
    until_shown(job, "this host is waiting, because there is no answer from localhost:")
    stop(job)
    finished = hosts.train("a", PUSHREDUCE_TIME_LIMIT_SECONDS="2", PUSHREDUCE_BACKEND="mpi").finish()
    assert finished.exit_code == 2
    assert "has waited for 2 s" in finished.output.strip().splitlines()[-1]
