"""`streaming` measures the link of hosts that come and go, and all of them switch to its choice in the same round."""

import re

import pytest
import torch
from slow_cases import slow
from torch import nn

from experiments.slow_links.host_network import SimulatedHosts
from pushreduce import DistributedOptimizer, SharedBatchSampler
from pushreduce.algorithms.auto.candidates import streaming
from pushreduce.algorithms.worker.membership import host
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.settings.command_line import parse

WIDTH, STEP_SECONDS = 256, 0.25
DATA = torch.randn(1600, WIDTH, generator=torch.Generator().manual_seed(0))
BYTES_PER_ROUND = 4.25 / 8 * WIDTH**2 / 4
NAMED = {"algorithm": "localsgd", **streaming(4, 1, 4, False).settings}


@pytest.fixture
def train(monkeypatch):
    """Returns a function that gives the format with which the hosts end, and the first host's number of rounds."""

    def run(
        steps_per_round,
        options_by_host,
        *,
        late_seconds=0.0,
        warm_up_seconds=0.0,
        round_trip_seconds=0.02,
        num_copies=1,
    ):
        speed = BYTES_PER_ROUND / (steps_per_round * STEP_SECONDS)
        labels = "abc"[: len(options_by_host)]
        world = SimulatedHosts(labels, "ab", bytes_per_second=speed, round_trip_seconds=round_trip_seconds)
        monkeypatch.setattr(host, "connect", lambda _: world.hosts[world.scheduler.running_rank()])

        def script(communicator, network):
            network.sleep(late_seconds * (network.label == "c"))
            torch.manual_seed(0)
            model, options = nn.Linear(WIDTH, WIDTH, bias=False), options_by_host[labels.index(network.label)]
            plain = torch.optim.AdamW(model.parameters(), 0.003)
            optimizer = DistributedOptimizer(plain, model, join="a,b", communicator=communicator, **options)
            data = DATA.repeat(num_copies, 1)
            for number, indices in enumerate(SharedBatchSampler(data, 16, optimizer, epochs=1)):
                optimizer.zero_grad()
                model(data[indices]).square().mean().backward()
                network.sleep(STEP_SECONDS + warm_up_seconds * (number == 0 and network.label == "b"))
                optimizer.step()
            leader = optimizer.state_keeper.worker.live_leader
            with optimizer.consensus():
                assert model(DATA).square().mean() < 0.15, "it was 0.33"
                results = model.weight.clone(), leader._rule.format.name, optimizer.algorithm.stats.messages
            optimizer.close()
            return results

        weights, formats, rounds = zip(*world.run(script), strict=True)
        assert all(torch.equal(weights[0], each) for each in weights)
        (name,) = set(formats)
        return name, rounds[0]

    return run


AUTO = {"algorithm": "auto"}


def test_a_slow_link_gets_two_bits_and_so_more_rounds(train, capsys):
    name, num_rounds = train(4, [AUTO] * 2)
    assert name == "2bit:hadamard"
    assert (
        "streaming chose `--compression 2bit:hadamard`, because a round in 4 bits waits"
        in capsys.readouterr().err
    )
    assert num_rounds > train(4, [NAMED] * 2)[1]


@pytest.mark.parametrize(("steps_per_round", "round_trip"), [(0.3, 0.02), slow(0.01, 0.5)])
def test_four_bits_stay_unless_the_bandwidth_lengthens_the_rounds(train, steps_per_round, round_trip):
    assert train(steps_per_round, [AUTO] * 2, round_trip_seconds=round_trip)[0] == "4bit:hadamard"


@pytest.mark.slow
def test_a_host_that_resumes_with_named_settings_follows_the_choice(train):
    assert train(4, [AUTO, AUTO, NAMED], late_seconds=9.0, num_copies=9)[0] == "2bit:hadamard"


def test_the_setting_is_refused_without_join_unless_it_was_stored(tmp_path):
    with pytest.raises(ValueError, match="no effect without --join"):
        parse(f"{streaming(4, 1, 4, False).options} --pace own --measure-link".split())

    (tmp_path / "settings.yaml").write_text(
        "join: a,b\nalgorithm: localsgd\nwire: {compression: 4bit}\n"
        "localsgd: {outer: whitened, delay_steps: 1, pace: own, measure_link: true}"
    )
    stored = ["--settings", str(tmp_path / "settings.yaml")]
    assert parse(stored).of_algorithm.measure_link
    assert not parse([*stored, "--join", "None"]).of_algorithm.measure_link

    def script(communicator):
        plain = torch.optim.SGD((model := nn.Linear(2, 2)).parameters())
        with pytest.raises(ValueError, match="no effect without join"):
            DistributedOptimizer(
                plain, model, communicator=communicator, **NAMED, pace="own", measure_link=True
            )

    SimulatedCluster(1).run(script)


@pytest.mark.slow
def test_a_long_first_step_is_not_taken_for_the_step_time(train, capsys):
    train(0.01, [AUTO] * 2, warm_up_seconds=3.0, round_trip_seconds=0.001)
    assert set(re.findall("the slowest host's step takes (.*)", capsys.readouterr().err)) == {"250 ms"}
