"""The strategy's collective calls stay within a group of only some ranks."""

import pytest
from launch import python, run_command

PROGRAM = """
import sys
import torch
import torch.distributed as dist
import pushreduce
from pushreduce.integrations.lightning import PushReduceStrategy

def run(rank):
    dist.init_process_group("gloo", f"file://{sys.argv[1]}/store", rank=rank, world_size=3)
    pushreduce.init()
    strategy, members = PushReduceStrategy(), [[0, 1], [2]]
    group = [dist.new_group(each) for each in members][rank // 2]
    assert strategy.reduce(torch.tensor(float(rank)), group) == [0.5, 2.0][rank // 2]
    assert strategy.all_gather(torch.tensor(rank), group).tolist() == members[rank // 2]
    assert strategy.reduce(torch.tensor(float(rank)), dist.group.WORLD) == 1.0

torch.multiprocessing.start_processes(run, nprocs=3, start_method="fork")
"""


@pytest.mark.slow
def test_reduce_and_all_gather(tmp_path):
    done = run_command(python("-c", PROGRAM, str(tmp_path)), cwd=tmp_path)
    assert done.exit_code == 0, done.output
