"""Which interface and address NCCL is given."""

import os

import pytest
import torch

from pushreduce.communication.mpi.startup.mpi_settings import nccl_variables
from pushreduce.communication.runtime.devices import nccl, nccl_conf
from pushreduce.communication.runtime.launch import StartupError

VARIABLE = "NCCL_SOCKET_IFNAME"
INTERFACES = {"127.0.0.1": "lo", "203.0.113.5": "eth0", "10.0.0.5": "eth0", "fd00::5": "eth0"}


@pytest.fixture(autouse=True)
def site_file(monkeypatch, tmp_path):
    """Gives the process a GPU and no variables, and returns the path of the site's file."""
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path)})
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)
    monkeypatch.setattr(nccl_conf, "_SITE_FILE", tmp_path / "nccl.conf")
    return tmp_path / "nccl.conf"


def use_address(address, other=(True, "")):
    return nccl.use_address(lambda own: [own, other], address, INTERFACES)


@pytest.mark.parametrize(("address", "family"), [("203.0.113.5", "AF_INET"), ("fd00::5", "AF_INET6")])
def test_the_listed_address_wins_over_a_sites_file(address, family, site_file):
    site_file.write_text(f"{VARIABLE}=^docker\n")
    assert use_address(address) == {VARIABLE: "=eth0", "NCCL_SOCKET_FAMILY": family}


def test_an_address_that_nccl_cannot_take_is_refused_on_all_ranks_unless_the_user_chooses():
    with pytest.raises(StartupError, match=rf"from 203.0.113.5 instead of 10.0.0.5.* {VARIABLE}=eth0"):
        use_address("10.0.0.5")
    with pytest.raises(StartupError, match="the other's"):
        use_address("203.0.113.5", other=(True, "the other's"))
    os.environ[VARIABLE] = "eth0"
    assert use_address("10.0.0.5") == {}


def test_a_job_that_cannot_use_nccl_is_not_refused():
    assert use_address("10.0.0.5", other=(False, ""))


@pytest.mark.parametrize("name", ["nccl.conf", ".nccl.conf"])
def test_a_files_interface_is_kept_unless_the_job_has_one_machine(name, tmp_path):
    (tmp_path / name).write_text(f"# {VARIABLE}=ib0\n")
    assert nccl_variables(["eth0", "docker0"], {})
    (tmp_path / name).write_text(f"NCCL_DEBUG=WARN\n{VARIABLE}=ib0\n")
    assert nccl_variables(["eth0", "docker0"], {}) == nccl.use_interface("eth0") == {}
    assert nccl.use_interface("lo") == {VARIABLE: "=lo"}
