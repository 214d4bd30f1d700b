"""The README's command: an unchanged `Trainer` under `pushreduce run` with `auto` or `forecast`, on a slow link."""

import sys

import pytest
import test_run
import torch
from launch import python, run_command
from safetensors.torch import load_file
from test_run import SCRIPTS, SECONDS, finish, hosts  # noqa: F401

SCRIPT = str(SCRIPTS / "language_model.py")
BYTES_PER_SECOND = 80_000
"""A gradient then takes 0.28 s in 4 bits, and a divided batch 0.4 s."""
ON_SLOW_LINK = f"""
import asyncio
from pushreduce.cli.main import main
from pushreduce.communication.encrypted.streams import Stream

async def write_slowly(self, data, write=Stream.write):
    await asyncio.sleep(len(data) / {BYTES_PER_SECOND})
    await write(self, data)

Stream.write = write_slowly
main()
"""


def weights_in(folder):
    return torch.cat([each.flatten() for _, each in sorted(load_file(folder / "model.safetensors").items())])


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ((), "the gradients travel in"),
        pytest.param(
            ("--algorithm", "forecast"),
            "forecast chose `--algorithm pipesgd",
            marks=[pytest.mark.slow, pytest.mark.cold],
        ),
    ],
    ids=["auto", "forecast"],
)
def test_a_slow_link_gives_nearly_one_machines_model(options, line, hosts, monkeypatch):  # noqa: F811
    monkeypatch.setattr(test_run, "WITHOUT_COST", ON_SLOW_LINK)
    jobs = hosts.start_both(*options, SCRIPT, "0.05", "1")
    alone = run_command(python(SCRIPT, "0", "1", "2"), cwd=hosts.disk("alone"), timeout_seconds=SECONDS)
    assert alone.exit_code == 0, alone.output
    output, _ = finish(jobs)
    assert "you get nearly the same model as one machine's" in output
    assert line in output, output
    assert "its newest weights are in out1" in output
    first, second, expected = (weights_in(hosts.disk(each) / "out1") for each in (0, 1, "alone"))
    reshuffled, untrained = (weights_in(hosts.disk("alone") / each) for each in ("out2", "first"))
    assert first.equal(second)
    assert first.dist(expected) < 0.5 * reshuffled.dist(expected)
    assert first.dist(expected) < 0.15 * untrained.dist(expected)


@pytest.mark.slow_except("transformers")
@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_a_trainer_hands_over_to_its_fastest_host_and_keeps_that_choice_after_resuming(library, hosts):  # noqa: F811
    script = [str(SCRIPTS / "handing_over.py"), library]
    first, second = finish(hosts.start_both(*script))
    before, after = first.split("the loaded state keeps its choice")
    assert "from step 5 on" in before
    assert "which therefore computes every batch alone" in " ".join(after.replace("pushreduce:", "").split())
    assert "cannot be restored" not in first
    # Every rank computes an epoch's first pass and the checks, but those do not come in step 11 or 7.
    assert ("rows in step 7" in first, "rows in step 11" in first) == (False, False)
    assert (second.count("rows in step 7"), second.count("rows in step 11")) == (2, 4)
    hosts.assert_as_alone(script, "result.pt")


def test_the_agent_does_not_delay_the_script_by_importing_torch(tmp_path):
    code = "import sys, pushreduce.cli.main, pushreduce.run.agent.agent; assert 'torch' not in sys.modules"
    done = run_command([sys.executable, "-c", code], cwd=tmp_path, timeout_seconds=SECONDS)
    assert done.exit_code == 0, done.output
