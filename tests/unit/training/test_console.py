"""Tests the messages at the end of a run and the notes about emulated hosts."""

from __future__ import annotations

from types import SimpleNamespace

from small_loop import SETTINGS, build

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.console import conclude, emulated_host_notes
from pushreduce.research.training.settings.run import run_settings
from pushreduce.research.training.settings.training import EmulationSettings


def note_for(slowness: list[float], time_stretch: float = 1.0, step_seconds: float = 0.1) -> str:
    environment = [
        {
            "time_stretch": time_stretch,
            "host": {"name": f"node{index // 2}", "slowness": slowness[index // 2]},
        }
        for index in range(2 * len(slowness))  # two ranks per host
    ]
    settings = run_settings(emulation=EmulationSettings(emulated_step_seconds=step_seconds))
    lines = emulated_host_notes(settings, environment)
    assert len(lines) <= 1
    assert all("\n" not in line for line in lines)
    return "".join(lines)


def test_real_hosts_get_no_note():
    assert note_for([1.0, 1.0]) == ""
    assert note_for([1.0, 1.0], step_seconds=0.0) == ""


def test_every_slow_host_is_named_once():
    line = note_for([1.0, 2.5, 0.5])
    assert line.count("node1 takes 2.5x as long") == 1
    assert line.count("node2 takes 0.5x as long") == 1
    assert "node0" not in line
    assert "warning" not in line
    assert "stretched" not in line


def test_the_note_on_stretched_time_gives_the_divisor():
    assert "divide them by 4" in note_for([1.0, 1.0], time_stretch=4.0)


def test_slow_hosts_without_an_emulated_step_time_give_a_warning():
    for line in (
        note_for([1.0, 2.0], step_seconds=0.0),
        note_for([1.0, 1.0], time_stretch=4.0, step_seconds=0.0),
    ):
        assert line.startswith("warning: ")
        assert "--emulated-step-seconds" in line
    assert "divide" not in line


def test_a_stopped_run_does_not_read_the_metrics_of_other_ranks(tmp_path):
    """With many ranks and steps, reading them would take longer than --grace-seconds."""
    summaries = []

    def body(communicator):
        loop = build(SETTINGS, communicator, tmp_path, stop_signal=lambda: 15)
        assert not loop.run()
        if communicator.rank == 0:
            (tmp_path / "run" / "metrics.rank1.jsonl").unlink()
            loop.view = SimpleNamespace(close=summaries.append)
            conclude(SETTINGS, loop, ended=False, start_command="", num_skipped_files=0)

    SimulatedCluster(2).run(body)
    assert len(summaries[0]["steps_per_rank"]) == 1
