"""Runs the script of docs/unequal_hosts.md on real ranks."""

import re

import pytest
from launch import ROOT, launched, python, run_command


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["torchrun", "mpirun"])
def test_the_manuals_script_uses_every_sample_once_per_epoch(launcher, tmp_path):
    page = (ROOT / "docs" / "unequal_hosts.md").read_text()
    (script,) = re.findall(r"<!-- tested: pace -->\n```python\n(.*?)```", page, flags=re.DOTALL)
    (tmp_path / "script.py").write_text(script)
    command = launched(2, python("script.py"), launcher)
    finished = run_command(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
    assert finished.exit_code == 0, finished.output
    (accuracy,) = re.findall(rf"After {5 * 1797} samples, the accuracy is (\d+)%", finished.output)
    assert int(accuracy) >= 85
    assert "--pace own" in finished.output


BARRIER = """
import torch, torch.distributed as dist, pushreduce

dist.init_process_group("gloo")
pushreduce.init()
model = torch.nn.Linear(4, 4)
optimizer = pushreduce.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), 0.01), model, "localsgd", outer="whitened", local_steps=2, staleness=1,
    pace="own", max_staleness=5,
)
for _ in range(30 if pushreduce.rank() else 3):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
dist.barrier()
optimizer.finish()
assert optimizer.global_samples == 33
"""


@pytest.mark.slow
def test_a_rank_with_fewer_steps_can_wait_in_a_barrier_of_torchs_own_group(tmp_path):
    (tmp_path / "script.py").write_text(BARRIER)
    command = launched(2, python("script.py"), "torchrun")
    finished = run_command(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
    assert finished.exit_code == 0, finished.output
