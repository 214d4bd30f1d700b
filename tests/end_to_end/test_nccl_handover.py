"""All ranks complete their averages and leave NCCL before a script's first NCCL group exists. NCCL is a mock."""

from types import SimpleNamespace

import pytest
from launch import python, run_command

from pushreduce.optimizer.collectives import nccl_handover

PROGRAM = """
import sys
import torch
import torch.distributed as dist
import pushreduce
from pushreduce.communication.runtime.devices import nccl

def run(rank):
    create = dist.distributed_c10d._new_process_group_helper

    def over_gloo(group_size, group_rank, members, backend, store, group_name, **options):
        if backend == "nccl":
            assert nccl.is_left_to_script and not optimizer.algorithm.is_in_flight
            backend = "gloo"
        return create(group_size, group_rank, members, backend, store, group_name, **options)

    dist.distributed_c10d._new_process_group_helper = over_gloo
    dist.init_process_group("gloo", f"file://{sys.argv[1]}/first", rank=rank, world_size=2)
    pushreduce.init()
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = pushreduce.DistributedOptimizer(optimizer, model, algorithm="lasgd")
    for backend in ("gloo", "nccl"):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        dist.new_group([1], backend=backend)
        assert optimizer.algorithm.is_in_flight == (backend == "gloo") != nccl.is_left_to_script
    optimizer.step()
    optimizer.finish()

    # Our own default group makes further groups of its kind, whichever backend the script names.
    dist.destroy_process_group()
    dist.init_process_group()
    dist.new_group(backend="nccl")
    assert nccl.sizes_of_scripts_groups() == []

torch.multiprocessing.start_processes(run, nprocs=2, start_method="fork")
"""


@pytest.mark.slow
def test_a_subgroup_that_is_created_during_training(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    finished = run_command(python("program.py", str(tmp_path)), cwd=tmp_path)
    assert finished.exit_code == 0, finished.output


def test_a_group_that_only_its_members_create_gives_a_warning(monkeypatch):
    installed = []
    monkeypatch.setattr(nccl_handover.patches, "install", lambda _, function: installed.append(function))
    ranks = SimpleNamespace(size=4, allgather=lambda value: [value])
    nccl_handover.watch_groups(SimpleNamespace(communicator=ranks))
    with pytest.warns(match="without use_local_synchronization"):
        installed[0](lambda group_size, backend, group_name: None, 2, "nccl", "5f3a")
