"""The user's ConnectTimeout wins over pushreduce's. The real ssh reads the settings, and connects to nothing."""

import shutil

import pytest

from pushreduce.research.cluster.hostfile import Host
from pushreduce.research.cluster.launch import ssh_command
from pushreduce.run.ssh.connection import Connection
from pushreduce.run.ssh.targets import Target

SSH = shutil.which("ssh")
pytestmark = pytest.mark.skipif(SSH is None, reason="needs an ssh client")


def timeouts_in(command):
    return [word.partition("=")[2] for word in command if "ConnectTimeout" in word]


@pytest.mark.parametrize(
    ("setting", "seconds", "if_asking"),
    [("", "15", ["15"]), ("ConnectTimeout 120", "120", ["120"]), ("ProxyJump gate", "15", [])],
)
def test_the_timeout_is_the_users_and_spares_a_jump_hosts_password(
    setting, seconds, if_asking, tmp_path, monkeypatch
):
    (tmp_path / "config").write_text(f"Host far\n{setting}\n")
    (tmp_path / "ssh").write_text(f'#!/bin/sh\nexec {SSH} -F {tmp_path}/config "$@"\n')
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    connection = Connection(Target("far", "far", "far", None, None), "job", tmp_path / "private")
    assert timeouts_in(ssh_command(Host("far", 1, 1), "true")) == [seconds]
    assert timeouts_in(connection._command(0, may_ask=False)) == [seconds]
    assert timeouts_in(connection._command(0, may_ask=True)) == if_asking
    assert connection._is_connecting(int(seconds) - 1, may_ask=False)
    assert not connection._is_connecting(int(seconds) + 1, may_ask=False)
