"""Scripts whose hosts join a job, most of them with the lines of the manual."""

import json
import os
import re
import sys
from textwrap import indent

import pytest
import torch
from joining_hosts import hosts as hosts
from joining_hosts import (
    until_shown,
)
from launch import ROOT, launched, python

from pushreduce.algorithms.worker.membership.ledger import Ledger

IMAGES_OF_EXAMPLE = 1541


def script_of_manual(epochs=20, step_seconds=0.0):
    """Returns the example with the manual's lines to join and resume. It takes the hosts and a checkpoint."""
    page = (ROOT / "docs" / "slowest_links.md").read_text()
    wrap, load, save = re.findall(r"```python\n(.*?)```", page, flags=re.DOTALL)
    script = (ROOT / "examples" / "local_steps.py").read_text()
    for old, new in {
        "import os\n": "import os, sys, time\n",
        "EPOCHS = 10": f"EPOCHS = {epochs}",
        'optimizer = pushreduce.DistributedOptimizer(optimizer, model, "streaming")\n': "",
        "loader, scheduler = optimizer.prepare(loader, scheduler)\n": wrap.replace(
            '"node0,node1"', "sys.argv[1]"
        ),
        "for _ in": f"path = sys.argv[2]\n{load}for _ in",
        "scheduler.step()\n": f"scheduler.step(); time.sleep({step_seconds})\n{indent(save, '    ')}",
        'torch.save(model.state_dict(), "runs/local_steps/model.pt")': (
            "loss = nn.functional.cross_entropy(model(inputs), targets).item()"
        ),
    }.items():
        assert script.count(old) == 1, old
        script = script.replace(old, new)
    report = 'print(f"After {optimizer.global_samples} samples, the loss is {loss:.6f}.")'
    return f"{script}if pushreduce.rank() == 0:\n    {report}\n"


def test_the_manuals_script_gives_hosts_of_one_and_two_ranks_one_model_from_every_sample(hosts):
    epochs = 5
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
def test_a_script_that_shards_its_model_joins_a_job(hosts):
    """The other host does not shard. In `test_combinations.py`, both do."""
    script = script_of_manual(7)
    (hosts.folder / "plain.py").write_text(script)
    (hosts.folder / "sharded.py").write_text(sharded(script))
    losses = []
    for job in [
        hosts.start(launched(2, python(f"{each}.py", hosts.listed, name), "torchrun"))
        for each, name in (("sharded", "a"), ("plain", "b"))
    ]:
        finished = job.finish()
        assert finished.exit_code == 0, finished.output
        losses += re.findall(
            rf"After {7 * IMAGES_OF_EXAMPLE} samples, the loss is ([\d.]+)\.", finished.output
        )
    assert losses[0] == losses[1]
    assert float(losses[0]) < 0.3


@pytest.mark.slow
def test_a_script_with_other_data_or_another_optimizer_is_refused(hosts):
    script = script_of_manual(100_000, step_seconds=0.1)

    def start(name, text):
        (hosts.folder / name).write_text(text)
        return hosts.start([*python(name), hosts.listed, f"{name}.pt"])

    jobs = [start(name, script) for name in ("a.py", "b.py")]
    until_shown(jobs[0], "membership 1")
    for old, new, message in [
        ("pixels / 16", "pixels / 255", "the checksum of some samples of the sampler's data set is"),
        (
            "lr=0.1",
            "lr=0.1, weight_decay=0.1",
            "the optimizer's weight_decay is 0 on that host but 0.1 on this one",
        ),
    ]:
        finished = start("other.py", script.replace(old, new)).finish()
        assert finished.exit_code == 2, finished.output
        assert message in finished.output
    assert all("membership 2" not in job.output for job in jobs)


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
def test_the_manuals_script_resumes_after_all_hosts_were_killed(hosts):
    script = script_of_manual(10, step_seconds=0.03)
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
    assert all(f"After {10 * IMAGES_OF_EXAMPLE} samples" in each for each in outputs), outputs
    assert sum(map(int, re.findall(r"used (\d+)", "".join(outputs)))) == 10 * IMAGES_OF_EXAMPLE - before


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
