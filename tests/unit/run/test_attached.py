"""The parts of `pushreduce run` that work inside a script without any other host."""

import os
import subprocess
import sys
import venv

import pytest
import torch

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.trainers import STARTUP_FOLDER, state_file


def test_a_python_without_pushreduce_may_help_but_not_train(tmp_path):
    venv.create(tmp_path / "other", symlinks=True)
    (tmp_path / "torch" / "optim").mkdir(parents=True)
    command = [tmp_path / "other" / "bin" / "python", "-c", "print('helped'); import torch.optim"]
    done = subprocess.run(
        command, cwd=tmp_path, env={"PYTHONPATH": STARTUP_FOLDER}, capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stdout) == (2, "helped\n")
    assert "lacks pushreduce" in done.stderr


@pytest.mark.parametrize("damage", [lambda data: data[:-1], lambda data: data[:-9] + b"x" + data[-8:]])
def test_a_state_is_read_as_it_was_written_or_called_damaged(damage, tmp_path):
    state = {
        "state": {0: {"step": torch.tensor(3.0), "mean": torch.ones(2, 9).bfloat16()}},
        "betas": (0.9, 0.99),
    }
    state_file.write(path := tmp_path / "state", 3, state)
    assert state_file.step_of(path) == 3
    torch.testing.assert_close(state_file.read(path), state)
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(UsageError, match="is damaged"):
        state_file.read(path)


@pytest.mark.slow
def test_a_restart_continues_the_run_of_wandb_after_the_script_has_logged_in(tmp_path):
    program = """if True:
        import wandb
        from pushreduce.run.trainers.last_step import _continuing_wandb_run
        wandb.login()
        with _continuing_wandb_run("earlier1"):
            assert wandb.init().id == "earlier1"
        wandb.finish()
        assert wandb.init().id != "earlier1"
    """
    variables = {**os.environ, "WANDB_MODE": "disabled", "WANDB_ERROR_REPORTING": "false"}
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=variables, check=True, timeout=200)
