"""The launchers read the shipped hostfiles. Only those that name this machine start a job."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from launch import ROOT, is_open_mpi, run_command

from pushreduce.research.cluster import hostfile

HOSTFILES = ROOT / "hostfiles"
FOUR_HOSTS = "node01:8,node02:8,node03:8,node04:8"
HOSTS = {
    "localhost": "localhost:4",
    "cpu_cluster": FOUR_HOSTS,
    "gpu_cluster": FOUR_HOSTS,
    "unequal": "gpu-large:4,gpu-small:2,workstation:1",
}


def test_every_hostfile_is_known_here_and_described_in_the_manual():
    # YAML files are for `pushreduce plan`.
    assert {path.name for path in HOSTFILES.iterdir() if path.suffix != ".yaml"} == {*HOSTS, "mpich"}
    manual = (ROOT / "docs" / "several_hosts.md").read_text()
    assert [name for name in HOSTS if f"| `{name}` |" not in manual] == []


@pytest.mark.parametrize("name", HOSTS)
def test_horovods_parser_reads_the_hostfile(name):
    hosts = pytest.importorskip("horovod.runner.common.util.hosts")
    assert hosts.parse_host_files(HOSTFILES / name) == HOSTS[name]


@pytest.mark.parametrize("name", [*HOSTS, *(f"mpich/{path.name}" for path in HOSTFILES.glob("mpich/*"))])
def test_a_hostfile_is_what_launch_would_write_for_its_mpi(name):
    text = (HOSTFILES / name).read_text()
    hosts = hostfile.parse(text, name)
    assert hostfile.host_list(hosts) == HOSTS[Path(name).name]
    assert hostfile.for_mpirun(hosts, is_open_mpi=name in HOSTS) == text


def mpirun_of(mpi: str) -> str:
    """Returns this environment's mpirun, or that of the second MPI in the environment for the mailbox's tests."""
    if is_open_mpi() == (mpi == "openmpi"):
        return "mpirun"
    return shutil.which(ROOT / f".venv-mailbox-{mpi}" / "bin" / "mpirun") or pytest.skip(
        f"needs scripts/mailbox_environment.sh {mpi}"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launcher", "option", "name"),
    [
        ("horovodrun", "--hostfile", "localhost"),
        ("openmpi", "--hostfile", "localhost"),
        ("mpich", "-f", "mpich/localhost"),
    ],
)
def test_a_launcher_starts_four_ranks_on_this_machine(launcher, option, name, tmp_path):
    # Without -np, mpirun starts one rank for each slot that it has read.
    start = [launcher, "-np", "4"] if launcher == "horovodrun" else [mpirun_of(launcher)]
    program = ["sh", "-c", "touch rank$PMI_RANK$OMPI_COMM_WORLD_RANK"]
    finished = run_command([*start, option, str(HOSTFILES / name), *program], cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert sorted(path.name for path in tmp_path.glob("rank*")) == [f"rank{rank}" for rank in range(4)]
