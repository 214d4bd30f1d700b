"""Tests which backend a process chooses."""

from __future__ import annotations

import pytest

from pushreduce.communication.runtime import backend
from pushreduce.communication.runtime.launch import is_torchrun, read_launch

TORCHRUN = "TORCHELASTIC_RUN_ID=none RANK=1 WORLD_SIZE=4"
SRUN = "SLURM_STEP_NUM_TASKS=2 SLURM_PROCID=1"


@pytest.mark.parametrize(
    ("variables", "num_ranks", "with_horovod", "without_horovod"),
    [
        ("", 1, "mpi", "torch"),
        ("PMI_SIZE=3 PMI_RANK=1", 3, "mpi", "mpi"),
        ("OMPI_COMM_WORLD_SIZE=3 OMPI_COMM_WORLD_RANK=1 RANK=0 WORLD_SIZE=1", 3, "mpi", "mpi"),
        (SRUN, 2, "mpi", "torch"),
        (TORCHRUN, 4, "torch", "torch"),
        (f"{SRUN} {TORCHRUN}", 4, "torch", "torch"),
        ("TORCHELASTIC_RUN_ID=none RANK=1 ROLE_WORLD_SIZE=4", 4, "torch", "torch"),
        ("RANK=1 WORLD_SIZE=2", 2, "torch", "torch"),
        (f"{SRUN} PMI_SIZE=2 PMI_RANK=1", 2, "mpi", "torch"),  # srun --mpi=pmi2
        (f"{SRUN} PMI_SIZE=2 PMI_RANK=1 MPI_LOCALNRANKS=1", 2, "mpi", "mpi"),  # mpirun in a Slurm job
        ("SLURM_STEP_NUM_TASKS=1 SLURM_PROCID=0 RANK=1 WORLD_SIZE=2", 2, "torch", "torch"),
        ("TORCHELASTIC_RUN_ID=none RANK=0 WORLD_SIZE=1", 1, "torch", "torch"),
    ],
)
def test_the_launcher_decides(variables, num_ranks, with_horovod, without_horovod):
    environment = dict(word.split("=") for word in variables.split())
    job = read_launch(environment, on_terminal=False)
    assert job.num_ranks == num_ranks
    chosen = [
        backend.choose(job, is_torchrun=is_torchrun(environment), has_horovod=has) for has in (True, False)
    ]
    assert chosen == [with_horovod, without_horovod]


def test_the_program_overrides_the_variable_and_a_wrong_name_is_reported(monkeypatch):
    monkeypatch.setattr(backend, "_chosen", None)
    monkeypatch.setenv(backend.VARIABLE, "Torch")
    assert (backend.use(), backend.name()) == ("", "torch")
    assert (backend.use("mpi"), backend.name()) == ("", "mpi")
    monkeypatch.setenv(backend.VARIABLE, "gloo")
    assert backend.use() == "PUSHREDUCE_BACKEND is 'gloo': choose auto, mpi or torch"
