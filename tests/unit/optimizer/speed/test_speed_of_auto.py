"""The lines about a job's speed against the clock of a simulated run alone, and what `auto` does about that speed."""

import random
import re
from dataclasses import dataclass, field, replace

import pytest
import torch
from divided_training import DividedTraining
from slow_cases import slow
from torch import nn

import pushreduce
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.algorithms.worker.stopwatch import Stopwatch
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.gradients import micro_batches
from pushreduce.optimizer.speed import report
from pushreduce.optimizer.speed.report import report_of
from pushreduce.optimizer.speed.wording import time_text

NUM_WEIGHTS = 16 * 256


@dataclass
class Job:
    """A trainer's job. Its times are seconds on the fastest host, and the link averages `bits` per weight in one."""

    algorithm: str = "auto"
    slowness: tuple = (1, 1)
    ranks_per_host: int = 1
    bits: float = 1e5
    num_steps: int = 60
    num_micro_batches: int = 8
    rows: int = 1
    """The rows of a micro-batch, which is split if it has several."""
    row_seconds: float = 0.25
    pass_seconds: float = 0.0
    """The time that a pass takes however few its rows are."""
    spread: float = 0.0
    loading_seconds: float = 0.0
    start_seconds: float = 1.0
    evaluation_seconds: float = 0.0
    """The time that rank 0 takes for an evaluation after every `steps_per_evaluation` steps."""
    num_calls: int = 0
    has_own_batches: bool = False
    """Whether each rank takes steps on batches of its own, as under DDP."""
    num_earlier_steps: int = 0
    steps_per_evaluation: int = 10
    settings: list = field(default_factory=list)
    """The algorithm's settings in each step."""

    def run(self):
        """Returns the speed-up by the clock."""
        cluster = SimulatedCluster(
            len(self.slowness),
            ranks_per_host=self.ranks_per_host,
            average_seconds=lambda num_bytes, _: 8 * num_bytes / NUM_WEIGHTS / self.bits,
        )
        seconds = max(cluster.run(self.train))
        num_steps = self.num_steps * (len(self.slowness) if self.has_own_batches else 1)
        alone = replace(self, num_steps=num_steps, settings=[])
        return alone.seconds_alone(len(self.slowness)) / seconds

    def sizes(self, step):
        draw = random.Random(step)
        return [round(100 * draw.lognormvariate(0, self.spread)) for _ in range(self.num_micro_batches)]

    def seconds_of_pass(self, size, num_rows):
        return self.pass_seconds + self.row_seconds * num_rows * size / 100

    def seconds_alone(self, num_ranks):
        passes = sum(
            self.seconds_of_pass(size, self.rows)
            for step in range(self.num_steps)
            for size in self.sizes(step)
        )
        num_evaluations = (
            self.num_steps // self.steps_per_evaluation // (num_ranks if self.has_own_batches else 1)
        )
        between_passes = self.num_steps * self.loading_seconds + num_evaluations * self.evaluation_seconds
        return self.start_seconds + passes / self.ranks_per_host + between_passes

    def train(self, ranks):
        sleep = ranks.clock.sleep
        sleep(self.start_seconds)
        torch.manual_seed(0)
        model = nn.Linear(16, NUM_WEIGHTS // 16, bias=False)
        plain = torch.optim.AdamW(model.parameters())
        if self.has_own_batches:
            optimizer = pushreduce.DistributedOptimizer(plain, model, self.algorithm, communicator=ranks)
        else:
            training = DividedTraining(model, plain, ranks, self.num_micro_batches, self.algorithm)
        for step in range(self.num_steps):
            if not self.has_own_batches:
                if training.hand_over_if_due() or step == 0:
                    training.divider.count_rows(self.num_micro_batches * self.rows)
                optimizer, divider = training.optimizer, training.divider
                divider.expect_steps(self.num_earlier_steps + self.num_steps, self.num_earlier_steps + step)
            sizes = self.sizes(step + ranks.rank * self.num_steps if self.has_own_batches else step)

            def run_pass(index, rows, sizes=sizes):
                sleep(self.slowness[ranks.rank] * self.seconds_of_pass(sizes[index], len(rows)))
                model(torch.randn(16)).square().mean().backward()

            sleep(self.loading_seconds)
            optimizer.zero_grad()
            if self.has_own_batches:
                for index in range(self.num_micro_batches):
                    run_pass(index, range(self.rows))
            else:
                with divider.accumulating([self.rows] * self.num_micro_batches, sizes, 1.0) as own_rows:
                    for index, rows in own_rows.items():
                        run_pass(index, rows)
            for _ in range(self.num_calls):
                with coordinator_of(ranks).stopwatch.waiting("calls", torch.device("cpu")):
                    sleep(0.1)  # The simulated side channel has no latency.
            optimizer.step()
            if (step + 1) % self.steps_per_evaluation == 0 and ranks.rank == 0:
                sleep(self.evaluation_seconds)
            if ranks.rank == 0 and optimizer is plain:
                self.settings.append(("allreduce", ""))
            elif ranks.rank == 0:
                self.settings.append((optimizer.name, repr(optimizer.algorithm.settings)))
        (optimizer if self.has_own_batches else training).finish()
        report_of(coordinator_of(ranks)).conclude()
        return ranks.clock.now()

    @property
    def choices(self):
        """The algorithms and settings in the order of their use."""
        return [
            now for before, now in zip([None, *self.settings], self.settings, strict=False) if now != before
        ]


def last_line_of(output):
    """Returns the speed-up and the largest delay."""
    found = re.search(r"the job took .*, at ([\d.]+) times .* was (.*)\n\Z", output)
    assert found, output
    return float(found[1]), found[2]


@pytest.mark.slow_except("job0-*", "job1-*", "job2-*")
@pytest.mark.parametrize(
    ("job", "loss"),
    [
        (Job(start_seconds=30), "the start-up and the exit"),
        (Job(slowness=(3, 1)), "a slower host, that of rank 0"),
        (Job(loading_seconds=1), "what every host repeats"),
        (Job(num_micro_batches=2, row_seconds=1, spread=0.6), "the rank with the most work"),
        (
            Job(num_micro_batches=1, rows=8, pass_seconds=2, row_seconds=0.01),
            "take nearly as long",
        ),
        (Job(has_own_batches=True, num_calls=40), "collective calls, of which it makes 40 in a step"),
        (
            Job(has_own_batches=True, num_micro_batches=1, row_seconds=2, spread=0.4),
            "the rank with the most work",
        ),
        (Job(has_own_batches=True, slowness=(1, 4)), "a slower host, that of rank 1"),
        (Job(has_own_batches=True, evaluation_seconds=30), "evaluations and checkpoints"),
        slow(Job(has_own_batches=True, evaluation_seconds=30, steps_per_evaluation=2), "evaluations and"),
        slow(Job(slowness=(1, 1, 1, 1), ranks_per_host=2, start_seconds=9), "the start-up and the exit"),
    ],
)
def test_the_last_line_has_the_speed_up_of_the_clock_and_names_the_largest_delay(job, loss, capsys):
    measured = job.run()
    output = capsys.readouterr().err
    printed, largest = last_line_of(output)
    assert printed == pytest.approx(measured, rel=0.05)
    assert re.search(loss, largest)
    assert output.count("warning:") == (measured < 1.1)


@pytest.mark.parametrize("seed", [slow(0), 1, *map(slow, range(2, 12))])
def test_the_last_line_is_within_a_tenth_of_the_clock_in_drawn_jobs(seed, capsys):
    draw = random.Random(seed)
    job = Job(
        slowness=(1, *(draw.choice([1, 1.5, 3]) for _ in range(draw.randint(1, 2))))[:: draw.choice([1, -1])],
        bits=draw.choice([1e5, 30, 5, 1]),
        num_micro_batches=draw.choice([1, 3, 8]),
        rows=draw.choice([1, 8]),
        pass_seconds=draw.choice([0, 0.2]),
        spread=draw.choice([0, 0.4]),
        loading_seconds=draw.choice([0, 0.3]),
        start_seconds=draw.choice([1, 20]),
        has_own_batches=draw.random() < 0.3,
    )
    # A forecast sends at least 3 bits, so it is for links that carry those.
    job.algorithm = draw.choice(["auto", "forecast" if job.bits > 3 else "streaming", "streaming"])
    measured = job.run()
    printed, _ = last_line_of(capsys.readouterr().err)
    assert printed == pytest.approx(measured, rel=0.1), job


@pytest.mark.parametrize("is_long", [False, True])
def test_only_a_long_job_gets_its_speed_up_before_the_end(is_long, monkeypatch, capsys):
    monkeypatch.setattr(report, "_SECONDS_OF_LONG_JOB", 0 if is_long else 1e9)
    Job("forecast", bits=9).run()
    model, _, *early, last = capsys.readouterr().err.splitlines()
    assert model.startswith("pushreduce: you get")
    assert last.startswith("pushreduce: the job took")
    speed_ups = [float(re.search(r"at ([\d.]+) times", line)[1]) for line in early]
    assert speed_ups == pytest.approx([2] * is_long, abs=0.02)


def test_the_lines_say_what_they_assume_if_no_whole_micro_batch_can_be_timed(monkeypatch, capsys):
    monkeypatch.setattr(micro_batches, "has_room_for_whole", lambda *_: False)
    Job(num_micro_batches=1, rows=8, num_steps=20).run()
    assert capsys.readouterr().err.count("if a step's time is in proportion to its samples") == 1


def test_a_short_job_gets_no_speed_up(capsys):
    Job(num_steps=8, row_seconds=0.01).run()
    assert capsys.readouterr().err.endswith(", which is too short to measure a speed-up\n")


def test_the_fastest_host_takes_over_if_parts_take_as_long_as_a_whole_batch(capsys):
    job = Job(num_micro_batches=1, rows=8, pass_seconds=1, row_seconds=0, bits=2, num_steps=200)
    job.num_earlier_steps = 1000
    job.run()
    assert job.choices[-1][0] == "localsgd"
    assert "only_worker=None" not in job.choices[-1][1]
    first_step = 1001 + job.settings.index(job.choices[-1])
    output = capsys.readouterr().err
    assert f"from step {first_step} on, you get nearly one machine's steps" in output
    assert output.count("the point of resuming") == 1


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.04, "0.0 s"), (9.96, "10 s"), (59.6, "1 min 0 s"), (289, "4 min 49 s"), (7199.9, "2 h 0 min")],
)
def test_times_are_written_in_two_units(seconds, text):
    assert time_text(seconds) == text


def test_hosts_that_share_their_cores_are_compared_with_one_that_has_them_alone(monkeypatch, capsys):
    # Each pass takes twice as long as alone, and spends half of that time waiting for a core.
    monkeypatch.setattr(Stopwatch, "_core_wait", lambda self: max(self.clock.now() - 1, 0) / 2)
    measured = Job(slowness=(2, 2)).run()
    output = capsys.readouterr().err
    assert last_line_of(output) == (
        pytest.approx(measured, rel=0.05),
        "sharing CPU cores with other processes",
    )
    assert output.count("give each host cores of its own") == 1
