"""The first job with `--ssh` starts, or says why not. The stand-in for ssh runs each host's file `login`."""

import json
import shutil
import sys

import pytest
from test_run import await_text, finish
from test_run_ssh import SSH, terminal  # noqa: F401

from pushreduce.run.ssh import connection
from pushreduce.run.ssh.targets import parse_targets
from pushreduce.settings import ssh_config

WITH_LOGIN = SSH.replace('sh -c "exec $2"', 'sh -c "[ ! -e login ] || . ./login; exec $2"')
NVIDIA_SMI = """#!/bin/sh
for index in 0 1 2 3; do echo "GPU $index: NVIDIA L4 (UUID: GPU-$index)"; done
"""
CHANGED_KEY = """@    WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!     @\r
Offending ED25519 key in /home/me/known hosts:3\r
Host key for [10.0.0.7]:22022 has changed and you have requested strict checking.\r
Host key verification failed.\r
"""
REMOVAL = "`ssh-keygen -R '[10.0.0.7]:22022' -f '/home/me/known hosts'`"
LACKS = "if the script works on this machine, it may need something that is not copied to b"


@pytest.fixture(name="laptop")
def laptop_with_logins(terminal):  # noqa: F811
    (terminal.folder / "ssh").write_text(WITH_LOGIN)
    return terminal


@pytest.fixture
def connect(laptop, monkeypatch):
    """Yields a function that connects to the host a, whose login first runs some commands."""
    monkeypatch.setenv("PATH", str(laptop.folder), prepend=":")
    opened = []

    def connect_after(login, python=sys.executable):
        (laptop.folder / "a/login").write_text(login)
        (target,) = parse_targets("a", [python])
        opened.append(connection.Connection(target, "~/job", laptop.folder / "private"))
        opened[-1].open()
        return opened[-1]

    yield connect_after
    for link in opened:
        link.close()


def test_each_host_gets_its_own_gpus_and_variables(laptop):
    (laptop.folder / "nvidia-smi").write_text(NVIDIA_SMI)
    (laptop.folder / "nvidia-smi").chmod(0o755)
    variables = ["b=CUDA_VISIBLE_DEVICES=1,3", "localhost=CUDA_VISIBLE_DEVICES=2", "b=HF_HOME=/workspace"]
    options = [f"--env={variable}" for variable in variables]
    output = laptop.run("localhost,b", *options, "script.py", HF_HOME="/own")
    assert "on localhost with 1 x NVIDIA L4, and on b with 2 x NVIDIA L4" in output
    assert "working with 3" in output
    here = json.loads((laptop.work / "out/seen.json").read_text())["variables"]
    assert (here["HF_HOME"], here["CUDA_VISIBLE_DEVICES"]) == ("/own", "2")
    assert "/workspace" not in json.dumps(here)
    assert "/workspace" in (laptop.copy_on("b") / "out/seen.json").read_text()


@pytest.mark.parametrize(
    ("login", "printed"),
    [
        ("echo 'Please log in as ubuntu.'; exit 142", "Please log in as ubuntu."),
        ("echo 'No PTY'; exit 0", "No PTY"),
        ("echo 'Account expired' >&2; exit 3", "Account expired"),
        ("echo 'Go away'; exit 255", "Go away"),
        ("exec no-such-shell", "no-such-shell"),
    ],
)
def test_a_login_that_refuses_is_quoted(connect, login, printed):
    with pytest.raises(connection.HostError, match=f"the login to a has ended .*{printed}"):
        connect(login)


@pytest.mark.parametrize("login", ['read answer; echo "$answer" >input', "exec tee input", "exec sh"])
def test_a_login_that_waits_for_input_gets_none_and_ends(connect, laptop, monkeypatch, login):
    monkeypatch.setattr(ssh_config, "_DEFAULT_CONNECT_SECONDS", 1)
    monkeypatch.setattr(connection, "_SECONDS_TO_LOG_IN", 1)
    with pytest.raises(connection.HostError, match=r"the login to a has not started Python .*\.bashrc"):
        connect(login)
    assert not any(path.read_text().strip() for path in laptop.folder.glob("a/input"))


def test_a_login_may_change_its_directory(connect, laptop):
    (python := laptop.folder / "a/my python").write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    link = connect("printf 'no line end'; cd /", python="~/my python")
    assert link.ask("describe")["folder"] == str(laptop.folder / "a/job")


def test_a_changed_key_gets_the_command_that_removes_the_old_one(connect, laptop):
    (laptop.folder / "a/refusal").write_text(CHANGED_KEY)
    with pytest.raises(connection.HostError) as raised:
        connect("")
    assert REMOVAL in str(raised.value)


@pytest.mark.slow
def test_a_wiped_host_joins_again_once_the_user_has_accepted_its_key(laptop):
    job = laptop.start_held()
    (refusal := laptop.folder / "a/refusal").write_text("Connection refused")
    for process in laptop.processes_on("a"):
        process.kill()
    await_text(job, "Connection refused")
    shutil.rmtree(laptop.folder / "a/.pushreduce-jobs")
    refusal.write_text(CHANGED_KEY)
    await_text(job, REMOVAL)
    refusal.write_text("Host key verification failed.")
    await_text(job, "the host key of a is not known")
    refusal.write_text(CHANGED_KEY.replace("22022", "22023"))
    await_text(job, "22023")
    refusal.unlink()
    await_text(job, "working with 2 after 2 saves")
    laptop.hold.unlink()
    assert "given up" not in finish([job])[0]


def test_a_script_that_fails_only_on_another_host_is_told_what_that_lacks(laptop):
    script = laptop.work / "script.py"
    script.write_text(f"import os\nos.environ.get('RANK')\nos.environ['MY_KEY']\n{script.read_text()}")
    output = laptop.run("localhost,b", "script.py", exit_code=1, MY_KEY="secret")
    assert f"{LACKS}: variables (pass each, as in `--env MY_KEY`)" in output
    assert "--ddp" not in output


@pytest.mark.slow_except("*KeyError*")
@pytest.mark.parametrize(
    ("source", "needs_ddp"),
    [
        pytest.param("import os; os.environ['LOCAL_RANK']", True, id="KeyError"),
        ("import os; int(os.getenv('WORLD_SIZE'))", True),
        ("import os, sys; 'RANK' in os.environ or sys.exit(1)", True),
        ("import sys; sys.exit(1)", False),
        ("local_rank = 1 / 0", False),
    ],
)
def test_only_a_script_for_torchrun_is_told_to_add_ddp(laptop, source, needs_ddp):
    (laptop.work / "script.py").write_text(source)
    output = laptop.run("localhost", "script.py", exit_code=1)
    assert ("add --ddp" in output) == needs_ddp
    assert "not copied" not in output
