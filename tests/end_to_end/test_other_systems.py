"""Notebooks, containers and systems other than Linux, as far as this machine can imitate them."""

import subprocess
import sys

import pytest
from launch import run_command
from test_run import SCRIPTS, finish, hosts  # noqa: F401

NOTEBOOK = """
import sys, threading, types
from pushreduce.communication.runtime.health import shutdown

sys.modules["IPython"] = types.SimpleNamespace(get_ipython=lambda: types.SimpleNamespace(kernel=1))
shutdown.install_exception_hook(is_own_command=True)
for target in (len, shutdown.say):
    thread = threading.Thread(target=target, args=[None])
    thread.start()
    thread.join()
    print("survived", flush=True)
"""
WITHOUT_LINUX = """
import asyncio, os, socket, sys, time, uuid, grpc, psutil, torch._dynamo

def hide_proc(event, arguments):
    if event in ("open", "os.listdir") and str(arguments[0]).startswith("/proc"):
        if "psutil" not in sys._getframe(1).f_code.co_filename:
            raise FileNotFoundError(arguments[0])

sys.addaudithook(hide_proc)
sys.platform = "darwin"
del time.CLOCK_BOOTTIME, os.sched_getaffinity, socket.SOCK_NONBLOCK, socket.TCP_INFO, socket.TCP_KEEPIDLE
print("Linux is hidden", flush=True)
"""
LARGE_BATCHES = """
import torch
from pushreduce.workloads.batches import Batch, Loaded, load_batches, requests_in_order

class Source:
    def __getitem__(self, request):
        rows = torch.tensor(request.rows)
        return Loaded(Batch(rows[:, None].repeat(1, 1 << 18), rows))

if __name__ == "__main__":
    print([int(each.inputs[-1, -1]) for each in load_batches(Source(), requests_in_order(8, 2), 2, set())])
"""


def test_only_our_own_threads_end_a_notebook(tmp_path, monkeypatch):
    monkeypatch.setenv("PUSHREDUCE_BACKEND", "torch")
    done = run_command([sys.executable, "-c", NOTEBOOK], cwd=tmp_path)
    assert (done.exit_code, done.output.count("survived"), done.output.count("TypeError")) == (1, 1, 2)


@pytest.mark.slow
@pytest.mark.cold
def test_run_needs_none_of_linuxs_own_calls(hosts, tmp_path, monkeypatch):  # noqa: F811
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_LINUX)
    script = [str(SCRIPTS / "loop.py")]
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
        for output in finish(hosts.start_both(*script, "divided")):
            assert output.count("Linux is hidden") == 2
    hosts.assert_as_alone(script, "model.pt")


@pytest.mark.slow
def test_batches_arrive_that_do_not_fit_in_shared_memory(tmp_path):
    container = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=1m tmpfs /dev/shm && exec "$@"', "-"]
    if subprocess.run([*container, "true"], timeout=30).returncode:
        pytest.skip("this system has no user namespaces")
    (tmp_path / "load.py").write_text(LARGE_BATCHES)
    done = run_command([*container, sys.executable, "load.py"], cwd=tmp_path)
    assert (done.exit_code, done.output.strip()) == (0, "[1, 3, 5, 7]")
