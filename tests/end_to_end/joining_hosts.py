"""Starts hosts that join a job with the same command. They are processes of this machine, with a port each."""

import signal
from contextlib import ExitStack

import pytest
import torch
from launch import ROOT, TRAIN, python, start_command, under_cold_launcher
from ports import reserve_port

from pushreduce.research.training.reporting.metrics import read_records

SECRET, NUM_IMAGES = "a secret for tests", 1433
ENDLESS = "--epochs", "1000"


class Hosts:
    def __init__(self, folder, stack):
        self.folder, self._stack, self._num_started = folder, stack, 0
        self.listed = ",".join(f"localhost:{reserve_port()}" for _ in range(2))

    def start(self, command, **variables):
        self._num_started += 1
        env = {"PYTHONPATH": str(ROOT / "src"), "PUSHREDUCE_SECRET": SECRET, "PUSHREDUCE_BACKEND": "torch"}
        log = self.folder / f"{self._num_started}.log"
        return self._stack.enter_context(
            start_command(command, log=log, cwd=self.folder, env=env | variables)
        )

    def train(self, name, *options, num_ranks=1, **variables):
        common = "--algorithm auto --model mlp --optimizer adamw --base-lr 0.04 --emulated-step-seconds 0.05"
        program = [str(TRAIN), *common.split(), "--join", self.listed, "--run-dir", name, *options]
        return self.start(on_ranks(num_ranks, *program), **variables)


def on_ranks(num_ranks, *program):
    """Returns the command of a host. torchrun starts cold, because the tests find the ranks among its children."""
    rank = python(*program, relays_signals=True)
    return rank if num_ranks == 1 else under_cold_launcher(num_ranks, rank, "torchrun")


@pytest.fixture
def hosts(tmp_path):
    with ExitStack() as stack:
        yield Hosts(tmp_path, stack)


def until_shown(job, text, count=1):
    job.wait_until(lambda: job.output.count(text) >= count)


def process_of(job):
    (process,) = job.rank_processes().values()
    return process


def stop(*jobs):
    for job in jobs:
        process_of(job).terminate()
    for job in jobs:
        finished = job.finish()
        assert finished.exit_code == 128 + signal.SIGTERM, finished.output


def evaluations(folder):
    return [each for each in read_records(folder / "metrics.rank0.jsonl") if each["kind"] == "evaluation"]


def assert_same_model(jobs, folders, num_samples, num_early=0):
    """A rank of a sharded host may take a batch from beyond the end, so that another can use its last one."""
    for job in jobs:
        finished = job.finish()
        assert finished.exit_code == 0, finished.output
    first, *others = (torch.load(each / "model.pt") for each in folders)
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)
    for folder in folders:
        assert num_samples <= evaluations(folder)[-1]["samples"] < num_samples + 32 * (1 + num_early)
        assert evaluations(folder)[-1]["validation_loss"] < 0.2
