"""What a script finds under `pushreduce run` on a host with two GPUs, as far as that shows without any."""

from pathlib import Path

import pytest
from test_run import finish, hosts  # noqa: F401

SCRIPT = str(Path(__file__).with_name("gpus") / "two_per_host.py")


@pytest.mark.slow
def test_accelerate_knows_its_gpu_and_its_process_and_unpickles_nothing(hosts, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-a,GPU-b")
    jobs = [hosts.start(host, "--processes", str(host + 1), SCRIPT) for host in range(2)]
    for output in finish(jobs, exit_code=2):
        assert "cannot send Noting" in output, output
        assert "Traceback" not in output
    assert not list(tmp_path.rglob("unpickled"))
