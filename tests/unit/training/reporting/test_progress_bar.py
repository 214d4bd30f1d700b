"""Progress is shown as a bar on a terminal, and as a few complete lines elsewhere."""

import io
from collections.abc import Callable

from declared import DECLARED

from pushreduce.research.training.reporting.metrics import Record
from pushreduce.research.training.reporting.view import ProgressBar


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def show_run(
    stream: io.StringIO,
    *,
    num_steps: int,
    seconds_per_step: float,
    initial_steps: int = 0,
    losses: Callable[[int], float] = lambda step: 0.25,
) -> str:
    now = 0.0
    bar = ProgressBar(
        128 * num_steps, DECLARED, initial_samples=128 * initial_steps, stream=stream, now=lambda: now
    )
    for step in range(initial_steps + 1, num_steps + 1):
        now += seconds_per_step
        bar.pooled(record := step_record(step, losses(step)))
        bar.step(record)
        if step == num_steps // 2:
            bar.evaluation({"kind": "evaluation", "samples": 128 * step, "top1_percent": 91.5})
    bar.close()
    return stream.getvalue()


def step_record(step: int, loss: float) -> Record:
    return {"samples": 128 * step, "loss": loss, "num_steps": 1, "seconds": 0.1, "blocked_seconds": 0.02}


def test_a_log_file_gets_few_whole_lines() -> None:
    for num_steps, seconds_per_step in ((2000, 0.02), (2000, 1.0), (5, 0.001), (10, 5000)):
        text = show_run(io.StringIO(), num_steps=num_steps, seconds_per_step=seconds_per_step)
        assert "\r" not in text
        assert text.endswith("\n")
        assert 1 <= len(text.splitlines()) <= 101
        assert text.splitlines()[-1].startswith("100%")


def test_a_line_has_the_time_left_the_loss_top1_and_the_blocked_share() -> None:
    lines = show_run(io.StringIO(), num_steps=2000, seconds_per_step=0.1).splitlines()
    three_quarters = next(line for line in lines if line.startswith(" 75%"))
    # The run takes 200 s, and tqdm truncates seconds.
    assert "<00:50" in three_quarters or "<00:49" in three_quarters
    assert "loss 0.25" in three_quarters
    assert "top-1 91.50 %" in three_quarters
    assert "blocked 20 %" in three_quarters
    assert "top-1" not in lines[0]


def test_smoothing_starts_from_the_first_steps_and_then_forgets_them() -> None:
    text = show_run(io.StringIO(), num_steps=90, seconds_per_step=0.1, losses=lambda step: 2.0 / step**2)
    assert "blocked 20 %" in text.splitlines()[0]
    assert float(text.splitlines()[-1].split("loss ")[1].split(",")[0]) < 0.02


def test_a_rare_long_wait_counts_with_its_length() -> None:
    stream = io.StringIO()
    bar = ProgressBar(128 * 10, DECLARED, stream=stream, now=lambda: 0.0)
    for step in range(1, 11):  # The steps work for 0.8 s in total, and one of them waits as long.
        waited = 0.8 if step == 5 else 0.0
        bar.pooled(step_record(step, 0.25) | {"seconds": 0.08 + waited, "blocked_seconds": waited})
    bar.close()
    assert "blocked 50 %" in stream.getvalue()


def test_the_time_left_of_a_resumed_run_does_not_count_what_was_done_before() -> None:
    lines = show_run(io.StringIO(), num_steps=2000, initial_steps=1000, seconds_per_step=0.1).splitlines()
    three_quarters = next(line for line in lines if line.startswith(" 75%"))
    assert "[00:50<00:50" in three_quarters or "[00:49<00:5" in three_quarters


def test_a_terminal_gets_a_bar_that_ends_on_a_new_line() -> None:
    text = show_run(Terminal(), num_steps=200, seconds_per_step=0.1)
    assert "\r" in text
    assert "100%" in text
    assert text.endswith("\n")
