"""Tests `streaming` on simulated links, whose times are exact: what it measures, chooses and saves."""

import copy
import json
import re
from dataclasses import replace

import pytest
import torch
from torch import nn

from pushreduce.algorithms.auto.candidates import ALL_REDUCE, FORMATS, streaming
from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.auto.measurement import measure_link, measure_link_in
from pushreduce.algorithms.components.combined_optimizer import CombinedOptimizer
from pushreduce.communication.interface.staging import Staging
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.formats import format_named
from pushreduce.compression.link_probe import Link
from pushreduce.optimizer.keywords import settings_of
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.optimizer.speed.step_clock import NUM_TIMED_STEPS
from pushreduce.research.simulation.planning import recommended_candidate
from pushreduce.research.simulation.simulated_run import train_simulated
from pushreduce.research.training.compute.trial_steps import time_trial_step
from pushreduce.research.training.settings.command_line import parse, with_algorithm
from pushreduce.research.training.settings.run import load
from pushreduce.settings.section import SettingsError

WIDTH, NUM_LAYERS = 64, 6
NUM_PARAMETERS = NUM_LAYERS * WIDTH**2
OPTIMIZERS = {
    "sgd": lambda model: torch.optim.SGD(model.parameters(), 0.01, momentum=0.9),
    "adam": lambda model: torch.optim.AdamW(model.parameters()),
    "rmsprop": lambda model: torch.optim.RMSprop(model.parameters(), 5e-5),
    "muon": lambda model: CombinedOptimizer(
        [torch.optim.Muon(model[:-1].parameters()), torch.optim.AdamW(model[-1].parameters())]
    ),
}
CPU = torch.device("cpu")
FIRST = streaming(4, 1, 4, False)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


FAMILIES = [each if each == "adam" else slow(each) for each in OPTIMIZERS]


def network():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(NUM_LAYERS)))


def cluster_model(bits_per_second, latency_seconds=1e-4, num_hosts=2):
    """Returns hosts whose links average this many bits per parameter in a second."""
    link = bits_per_second * NUM_PARAMETERS * 2 * (num_hosts - 1) / num_hosts
    return ClusterModel(num_hosts, link, latency_seconds=latency_seconds, step_seconds=1.0)


def cluster(*arguments, **keywords):
    return simulated_cluster(cluster_model(*arguments, **keywords))


def choice_of(make_optimizer, bits, make_model=network, **hosts):
    def body(communicator):
        model = make_model()
        return Chooser(communicator, model, make_optimizer(model)).choose(
            "streaming", [1.0] * communicator.size
        )

    choices = cluster(bits, **hosts).run(body)
    # Candidates are compared by identity, and each rank makes its own if the floor is low.
    assert len({replace(each, candidate=each.candidate.options) for each in choices}) == 1
    return choices[0]


@pytest.mark.parametrize("latency_seconds", [1e-4, 0.025])
def test_the_measured_link_predicts_an_average_of_the_whole_model(latency_seconds):
    def body(communicator):
        link = measure_link(communicator, 20 * NUM_PARAMETERS, CPU)
        in_2_bits = measure_link_in(2, communicator, link, 20 * NUM_PARAMETERS, Staging(CPU))
        start = communicator.clock.now()
        communicator.average(torch.ones(20 * NUM_PARAMETERS), "whole")
        return link, in_2_bits, communicator.clock.now() - start

    link, in_2_bits, seconds = cluster(20.0, latency_seconds).run(body)[0]
    assert link.average_seconds(20 * NUM_PARAMETERS) == pytest.approx(seconds, rel=0.1)
    assert in_2_bits.average_seconds(20 * NUM_PARAMETERS) == pytest.approx(seconds * 2.125 / 32, rel=0.15)


def test_a_short_timed_message_predicts_fragments_of_any_size():
    """On this link, an average in 2 bits has a lower latency than one in float32."""
    sizes = (NUM_PARAMETERS // 12, NUM_PARAMETERS)

    def body(communicator):
        probed = measure_link(communicator, NUM_PARAMETERS, CPU)
        link = measure_link_in(2, communicator, probed, NUM_PARAMETERS, Staging(CPU))
        for size in sizes:
            values = torch.ones(size)
            start = communicator.clock.now()
            communicator.average_compressed_async(
                values, f"{size}", format_named(FORMATS[2]), out=torch.empty(size)
            ).wait()
            assert link.average_seconds(size) == pytest.approx(communicator.clock.now() - start, rel=0.01)

    cluster(0.25, 0.1).run(body)


class BehindTokenBucket:
    """A communicator and its clock. Its link lets a burst pass after a pause, as a provider's traffic shaper does."""

    BYTES_PER_SECOND = 280_000
    BURST_BYTES = 65_536
    LATENCY_SECONDS = 0.015

    def __init__(self):
        self.clock = self
        self.size = 1
        self._seconds = 1.0
        self._bucket_empty_at = 0.0

    def now(self):
        return self._seconds

    def average(self, message, name, out):
        since = max(self._bucket_empty_at, self._seconds - self.BURST_BYTES / self.BYTES_PER_SECOND)
        self._bucket_empty_at = since + message.nbytes / self.BYTES_PER_SECOND
        self._seconds = max(self._seconds, self._bucket_empty_at) + self.LATENCY_SECONDS

    def barrier(self):
        self._seconds += 2 * self.LATENCY_SECONDS

    def allgather(self, value):
        self.barrier()
        return [value]


def test_a_burst_after_a_pause_is_not_taken_for_the_links_rate():
    misled_probe = Link(BehindTokenBucket.LATENCY_SECONDS, 4 / (1.2 * BehindTokenBucket.BYTES_PER_SECOND))
    link = measure_link_in(32, BehindTokenBucket(), misled_probe, 10**6, Staging(CPU))
    bytes_per_second = 4 / link.seconds_per_element
    # The bucket still fills during one latency, which is up to 6 % of the timed average.
    assert bytes_per_second == pytest.approx(BehindTokenBucket.BYTES_PER_SECOND, rel=0.065)


@pytest.mark.slow_except("adam")
@pytest.mark.parametrize("family", OPTIMIZERS)
def test_slower_links_get_lossier_candidates(family):
    fast, slow, slower, hopeless = (choice_of(OPTIMIZERS[family], bits) for bits in (1000, 2.5, 0.25, 0.03))
    assert fast.candidate is slow.candidate is FIRST
    assert slower.candidate.compression == hopeless.candidate.compression == "2bit:hadamard"
    assert slower.candidate.period in (9, 10)
    assert hopeless.candidate.period == 24
    assert re.search(r"in 4 bits takes 1\.\d+ s and a step takes 1\.00 s", slow.reason)
    assert re.search(r"waits [67]\d % of the time", hopeless.reason)


@pytest.mark.slow_except("4-False")
@pytest.mark.parametrize(("num_hosts", "are_many"), [(4, False), (9, True)])
def test_the_reason_warns_of_many_workers(num_hosts, are_many):
    reason = choice_of(OPTIMIZERS["adam"], 2.5, num_hosts=num_hosts).reason
    assert ("many workers" in reason) == are_many


@pytest.mark.parametrize(("link_bits", "bits"), [(20, 16), slow(10, 8), (5, 4), slow(4, 3)])
def test_a_forecast_times_its_bits_once(link_bits, bits):
    def body(communicator):
        model = network()
        chooser = Chooser(communicator, model, OPTIMIZERS["adam"](model))
        choice = chooser.choose("forecast", [1.0, 1.0])
        chosen_at = communicator.clock.now()
        assert chooser.choose("forecast", [1.0, 1.0]).reason == choice.reason
        assert communicator.clock.now() == chosen_at
        return choice.candidate.bits

    assert cluster(link_bits).run(body) == [bits] * 2


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "latency_seconds"), [(2.5, 0.6), (0.3, 1e-4)])
def test_the_choice_really_hides_the_communication(bits, latency_seconds):
    def body(communicator):
        model, optimizer = wrapped(communicator, "sgd")
        train(communicator, model, optimizer, range(NUM_TIMED_STEPS), 1.0)
        start = communicator.clock.now()
        train(communicator, model, optimizer, range(20), 1.0)
        seconds = communicator.clock.now() - start
        optimizer.finish()
        return seconds

    assert max(cluster(bits, latency_seconds).run(body)) < 1.1 * 20  # The time is simulated.


@pytest.mark.parametrize(("num_hosts", "latency_seconds"), [(2, 1e-4), slow(2, 0.025), slow(6, 1e-4)])
def test_the_plan_recommends_what_streaming_chooses_unless_the_link_is_fast(num_hosts, latency_seconds):
    hosts, chosen = {"num_hosts": num_hosts, "latency_seconds": latency_seconds}, set()
    for bits in (1000, 120, 90, 10, 2.5, 1.5, 0.45, 0.03):
        planned = recommended_candidate(cluster_model(bits, **hosts), [4 * WIDTH**2] * NUM_LAYERS, num_hosts)
        # The timed message is small, so its time may be a few per cent off the plan's.
        near = (choice_of(OPTIMIZERS["adam"], bits * share, **hosts).candidate for share in (1, 0.95))
        assert planned is ALL_REDUCE or planned in near, bits
        assert planned is not ALL_REDUCE or bits >= 90
        chosen.add(planned)
    assert len(chosen) == 4


def test_the_choice_does_not_depend_on_the_learning_rate():
    assert choice_of(lambda model: torch.optim.Adam(model.parameters(), 1e-5), 2.5).candidate is FIRST


def test_ranks_with_different_optimizers_make_the_same_choice():
    def body(communicator):
        model = network()
        optimizer = (torch.optim.SGD, torch.optim.AdamW)[communicator.rank](model.parameters(), 1e-5)
        return (
            Chooser(communicator, model, optimizer).choose("streaming", [1.0] * communicator.size).candidate
        )

    assert cluster(2.5).run(body) == [FIRST] * 2


@pytest.mark.parametrize(("seconds", "num_passes"), [(2.0, 2), (0.5, 3)])
def test_a_trial_leaves_out_the_warm_up_and_times_a_long_pass_only_once(seconds, num_passes):
    def body(communicator):
        model = network()
        passes = iter([lambda each=each: communicator.clock.sleep(each * seconds) for each in (1.9, 1, 1)])
        timed = time_trial_step(communicator, model, OPTIMIZERS["adam"](model), passes, passes_per_step=4)
        return timed, 3 - len(list(passes))

    assert SimulatedCluster(2).run(body) == [(pytest.approx([4 * seconds] * 2), num_passes)] * 2


def test_a_convolutional_network_gets_the_same_rule():
    def convolutions():
        return nn.Sequential(*(nn.Conv1d(WIDTH, WIDTH, 1) for _ in range(NUM_LAYERS)))

    assert choice_of(OPTIMIZERS["adam"], 2.5, convolutions).candidate is FIRST


@pytest.mark.parametrize(
    ("name", "base"),
    [
        ("FusedAdam", torch.optim.Optimizer),
        ("PagedAdamW8bit", torch.optim.Optimizer),
        ("Lion", torch.optim.Optimizer),
        ("Mine", torch.optim.AdamW),
    ],
)
def test_a_known_optimizer_of_another_library_gets_the_same_rule(name, base):
    def initialise(self, model):
        torch.optim.Optimizer.__init__(self, model.parameters(), {"lr": 1e-3})

    assert choice_of(type(name, (base,), {"__init__": initialise}), 2.5).candidate is FIRST


@pytest.mark.parametrize(
    ("name", "algorithm"),
    [("SingleDeviceMuonWithAuxAdam", "localsgd"), ("Muon", "allreduce"), ("MuonWithAuxAdam", "allreduce")],
)
def test_a_muon_that_may_share_its_matrices_among_the_ranks_gets_all_reduce(name, algorithm):
    def initialise(self, model):
        torch.optim.Optimizer.__init__(self, model.parameters(), {"lr": 1e-3})

    optimizer_class = type(name, (torch.optim.Optimizer,), {"__init__": initialise})
    choice = choice_of(optimizer_class, 2.5)
    assert choice.candidate.algorithm == algorithm
    assert (f"{name} may need averaged gradients" in choice.warning) == (algorithm == "allreduce")


@pytest.mark.parametrize("name", ["forecast", "streaming"])
def test_ranks_that_compare_their_features_keep_the_same_weights(name):
    def body(communicator):
        model = network()
        chooser = Chooser(communicator, model, OPTIMIZERS["adam"](model))
        chooser.job = Job.of_ddp(2)._replace(compares_ranks=True)
        return chooser.choose(name, [1.0, 1.0])

    choice = cluster(2.5).run(body)[0]
    assert choice.candidate.options == "--algorithm allreduce --compression auto"
    assert f"instead of using {name}, because the script gathers features from all ranks" in choice.warning


@pytest.mark.parametrize("candidate", [FIRST, streaming(24, 8, 2, True, outer="nesterov")])
def test_the_options_and_the_keywords_of_a_candidate_are_the_same_settings(candidate):
    assert parse(candidate.options.split()).of_algorithm == settings_of(
        candidate.algorithm, candidate.settings
    )


def train(communicator, model, optimizer, steps, step_seconds):
    for step in steps:
        inputs = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(2 * step + communicator.rank))
        communicator.clock.sleep(step_seconds)
        optimizer.zero_grad()
        (model(inputs) - inputs).square().mean().backward()
        optimizer.step()


def wrapped(communicator, family, algorithm="streaming", **settings):
    model = network()
    inner = OPTIMIZERS[family](model)
    return model, DistributedOptimizer(inner, model, algorithm, communicator=communicator, **settings)


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().clone()


@pytest.mark.slow_except("0.25-10.0-adam")
@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize(("bits", "step_seconds"), [(250.0, 0.001), (0.25, 1000.0), (0.25, 10.0)])
def test_a_loop_switches_to_the_choice_for_its_own_step_time(family, bits, step_seconds, capsys):
    def body(communicator):
        model, optimizer = wrapped(communicator, family)
        train(communicator, model, optimizer, range(NUM_TIMED_STEPS + 12), step_seconds)
        optimizer.finish()
        return (
            optimizer.algorithm.progress.samples,
            getattr(optimizer.algorithm, "settings", None),
            weights(model),
        )

    (samples, settings, first), (_, _, second) = cluster(bits).run(body)
    expected = choice_of(
        OPTIMIZERS[family], bits * step_seconds, latency_seconds=1e-4 / step_seconds
    ).candidate
    assert settings == settings_of(expected.algorithm, expected.settings)
    assert samples == 2 * (NUM_TIMED_STEPS + 12)
    torch.testing.assert_close(first, second, rtol=0, atol=1e-6)
    line, options, *speeds = capsys.readouterr().err.splitlines()
    assert line.startswith("pushreduce: you get ")
    assert options.startswith(f"pushreduce: streaming chose `{expected.options}`, because")
    assert all("fastest host alone" in each for each in speeds)


def test_a_script_may_replace_the_data_of_a_parameter_after_a_switch():
    def body(communicator):
        model, optimizer = wrapped(communicator, "sgd")
        for step in range(NUM_TIMED_STEPS + 2):
            train(communicator, model, optimizer, [step], 0.01)
            model[0].weight.data = model[0].weight.data.clamp(-1, 1)
        optimizer.finish()
        return optimizer.name

    assert cluster(250.0).run(body) == ["localsgd"] * 2


def test_on_a_fast_link_auto_equals_all_reduce():
    def body(communicator, algorithm):
        model, optimizer = wrapped(communicator, "adam", algorithm)
        train(communicator, model, optimizer, range(NUM_TIMED_STEPS + 3), 1.0)
        optimizer.finish()
        return weights(model)

    automatic, plain = (
        cluster(1e4).run(lambda each, name=name: body(each, name)) for name in ("auto", "allreduce")
    )
    assert torch.equal(automatic[0], plain[0])


@pytest.mark.slow
def test_frequent_evaluations_do_not_prevent_the_choice_and_the_totals_continue():
    def body(communicator):
        model, optimizer = wrapped(communicator, "adam")
        sent = []
        for first in range(0, 8, 2):
            train(communicator, model, optimizer, [first, first + 1], 0.001)
            with optimizer.consensus():
                communicator.clock.sleep(100.0)
            sent.append(optimizer.algorithm.stats.bytes_sent)
        return optimizer.algorithm.settings.local_steps > 4, sent == sorted(sent)

    assert cluster(250.0).run(body) == [(True, True)] * 2


@pytest.mark.slow_except("process-loaders0")
@pytest.mark.parametrize("loaders", [(0, 1, 2, 3), (0,)])
@pytest.mark.parametrize("worker", ["process", "host"])
def test_a_state_from_inside_consensus_keeps_the_outer_momentum(worker, loaders):
    """With plain SGD and no compression, that momentum is all that a single rank's state could lack."""

    def build(communicator):
        model = network()
        inner, settings = torch.optim.SGD(model.parameters(), 0.1), {"local_steps": 2, "outer": "nesterov"}
        settings |= {"communicator": communicator, "worker": worker}
        return model, DistributedOptimizer(inner, model, "localsgd", **settings)

    def body(communicator):
        model, optimizer = build(communicator)
        train(communicator, model, optimizer, range(6), 1.0)
        with optimizer.consensus():
            saved = communicator.allgather(copy.deepcopy((model.state_dict(), optimizer.state_dict())))[0]
        train(communicator, model, optimizer, range(6, 10), 1.0)
        optimizer.finish()
        optimizer.close()
        resumed, optimizer = build(communicator)
        resumed.load_state_dict(saved[0])
        if communicator.rank in loaders:
            optimizer.load_state_dict(saved[1])
        train(communicator, resumed, optimizer, range(6, 10), 1.0)
        optimizer.finish()
        torch.testing.assert_close(weights(resumed), weights(model), rtol=0, atol=1e-7)

    SimulatedCluster(4, ranks_per_host=2).run(body)


@pytest.mark.slow
def test_two_optimizers_of_one_model_each_choose_for_their_own_parameters():
    def body(communicator):
        model = network()
        both = [
            DistributedOptimizer(each, model, "streaming", communicator=communicator)
            for each in OPTIMIZERS["muon"](model).optimizers
        ]
        train(communicator, model, CombinedOptimizer(both), range(NUM_TIMED_STEPS + 2), 1.0)
        for each in both:
            each.finish()
        return [each.name for each in both], weights(model)

    (names, first), (_, second) = cluster(2.5).run(body)
    assert names == ["localsgd"] * 2
    assert torch.equal(first, second)


def test_a_switch_keeps_sparse_momentum_and_parameters_that_are_frozen_for_a_while():
    def body(communicator):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(WIDTH, WIDTH, sparse=True), *network())
        optimizer = DistributedOptimizer(
            OPTIMIZERS["sgd"](model), model, "streaming", communicator=communicator
        )
        periods, before = [], model[1].weight.detach().clone()
        for step in range(NUM_TIMED_STEPS + 3):
            model[1].weight.requires_grad_(step > NUM_TIMED_STEPS)
            communicator.clock.sleep(1000.0)
            optimizer.zero_grad()
            model(torch.tensor([step, 9 + communicator.rank])).square().sum().backward()
            optimizer.step()
            periods.append(optimizer.algorithm.settings.local_steps)
        optimizer.finish()
        assert periods[0] > periods[-1] == 4
        assert not torch.equal(before, model[1].weight)
        return weights(model)

    assert torch.equal(*cluster(0.25).run(body))


def test_the_defaults_in_an_earlier_release_s_file_do_not_reach_the_choice(tmp_path):
    (tmp_path / "old.yaml").write_text("pipesgd: {damped_rank: 4, damped_share: 0.1}\n")
    settings = parse(["--settings", str(tmp_path / "old.yaml"), "--algorithm", "streaming"])
    assert with_algorithm(settings, "--algorithm pipesgd").of_algorithm.damped_rank == 0


@pytest.mark.slow
def test_evaluations_inside_consensus_do_not_count_as_step_time():
    def body(communicator):
        model, optimizer = wrapped(communicator, "adam")
        for step in range(NUM_TIMED_STEPS):
            train(communicator, model, optimizer, [step], 1.0)
            with optimizer.consensus():
                communicator.clock.sleep(1000.0)
        return optimizer.algorithm.settings.local_steps

    assert min(cluster(0.25).run(body)) > 4


@pytest.mark.filterwarnings("ignore:.*is in no wrapped optimizer")
def test_a_later_optimizer_does_not_change_a_final_choice():
    def body(communicator):
        model = network()
        first = DistributedOptimizer(
            OPTIMIZERS["adam"](model[:-1]), model, "streaming", communicator=communicator
        )
        train(communicator, model, first, range(NUM_TIMED_STEPS), 0.001)
        DistributedOptimizer(OPTIMIZERS["adam"](model[-1]), model, "streaming", communicator=communicator)
        return first.algorithm.settings.local_steps

    assert min(cluster(250.0).run(body)) > 4


@pytest.mark.slow
def test_a_rank_whose_data_ends_early_only_postpones_the_choice():
    def body(communicator):
        model, optimizer = wrapped(communicator, "adam")
        train(communicator, model, optimizer, range([2, 2 * NUM_TIMED_STEPS + 1][communicator.rank]), 1000.0)
        optimizer.finish()
        before = optimizer.algorithm.settings.local_steps
        train(communicator, model, optimizer, range(NUM_TIMED_STEPS), 1000.0)
        optimizer.finish()
        return before > 4, optimizer.algorithm.settings.local_steps

    assert cluster(0.25).run(body) == [(True, 4)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_a_loaded_state_keeps_its_choice_under_auto_and_resumes_exactly(family):
    def first_part(communicator):
        model, optimizer = wrapped(communicator, family)
        train(communicator, model, optimizer, range(17), 1.0)
        optimizer.finish()
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        train(communicator, model, optimizer, range(17, 30), 1.0)
        optimizer.finish()
        return saved, weights(model)

    def second_part(communicator):
        model, optimizer = wrapped(communicator, family, "auto")
        assert optimizer.name == "allreduce"
        for each, state in zip((model, optimizer), before[communicator.rank][0], strict=True):
            each.load_state_dict(state)
        train(communicator, model, optimizer, range(17, 30), 1.0)
        optimizer.finish()
        return weights(model)

    before = cluster(0.25).run(first_part)
    for resumed, (_, expected) in zip(cluster(1e4).run(second_part), before, strict=True):
        assert torch.equal(resumed, expected)


def test_settings_of_an_algorithm_are_refused():
    with pytest.raises(SettingsError, match="streaming chooses its own settings: remove --compression"):
        parse(["--algorithm", "streaming", "--compression", "2bit"])

    def body(communicator):
        with pytest.raises(ValueError, match="chooses its own settings: remove staleness"):
            wrapped(communicator, "sgd", staleness=2)

    cluster(1.0).run(body)


@pytest.fixture
def without_signals(monkeypatch):
    monkeypatch.setattr(
        "pushreduce.research.simulation.simulated_run.stop_signals.install_signal_flag",
        lambda *_: lambda: None,
    )


@pytest.mark.slow
@pytest.mark.usefixtures("without_signals")
def test_a_run_equals_one_with_the_chosen_options_and_resumes_with_them(tmp_path, monkeypatch):
    """The model has BatchNorm, whose statistics the trial steps must not change."""

    class Norm(nn.BatchNorm2d):
        def __init__(self, _num_groups, num_channels):
            super().__init__(num_channels)

    monkeypatch.setattr(nn, "GroupNorm", Norm)
    common = (
        "--dataset synthetic --model cnn --image-size 8 --num-synthetic-samples 200 --batch-size-per-rank 8 "
        "--epochs 1 --emulated-step-seconds 1 --no-background-checkpoints --auto-resume"
    )

    def run(name, options, link_bits_per_second):
        settings = parse(f"{common} {options} --run-dir {tmp_path / name}".split())
        train_simulated(
            settings, ClusterModel(2, link_bits_per_second, latency_seconds=1e-3, step_seconds=1.0)
        )
        return json.loads((tmp_path / name / "summary.json").read_text())["validation_loss"]

    expected = streaming(24, 1, 2, False).with_settings(pace="own")
    loss = run("streaming", "--algorithm streaming", 1e3)
    assert (
        f"streaming chose `{expected.options}`, because" in (tmp_path / "streaming" / "log.txt").read_text()
    )
    assert "the whole job" in (tmp_path / "streaming" / "log.txt").read_text()
    assert loss == run("named", expected.options, 1e3)
    (tmp_path / "mine.yaml").write_text("algorithm: auto\n")
    for options in ("--algorithm auto", "--algorithm streaming", f"--settings {tmp_path / 'mine.yaml'}"):
        resumed = parse(f"{common} {options} --run-dir {tmp_path / 'streaming'}".split())
        assert resumed.of_algorithm == load(tmp_path / "named" / "settings.yaml").of_algorithm
