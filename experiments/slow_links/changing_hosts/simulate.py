"""Takes jobs of 16 and 128 simulated hosts through the same kinds of events, and writes simulated.md.

    python -m experiments.slow_links.changing_hosts.simulate

The hosts run the real code on a model of 512 weights, so the result shows the cost of the protocol and not that of
sending a large model.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import torch

from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.changing_hosts import schedule
from experiments.slow_links.host_network import SimulatedHosts, SimulatedNetwork
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.worker.join_facts import Data
from pushreduce.algorithms.worker.worker import Worker, build_algorithm
from pushreduce.communication.interface.communicator import Communicator

HERE = Path(__file__).parent
_STEP_SECONDS = 2.0, 4.0, 8.0
_SECONDS, _START_UP_SECONDS = 1260, 15.0
_SETTINGS = LocalSGDSettings(
    outer="whitened", outer_lr=0.8, local_steps=4, num_fragments=4, delay_steps=1, pace="own"
)


def simulate(num_hosts: int, seed: int) -> list[str]:
    events = schedule.draw(num_hosts, seed)
    starts = [(host, 0.0) for host in range(num_hosts)]
    starts += [(each.host, each.at + _START_UP_SECONDS) for each in events if each.kind == "join"]
    step_seconds = [_STEP_SECONDS[host % len(_STEP_SECONDS)] for host in range(num_hosts)]
    world = SimulatedHosts(
        [str(host) for host, _ in starts], ["0", "1", "2"], seed=seed, bytes_per_second=12.5e6
    )
    for event in events:
        host = world.hosts[
            max(i for i, (each, at) in enumerate(starts) if each == event.host and at <= event.at)
        ]
        actions = {
            "kill": partial(world.kill, host, is_silent=True),
            "freeze": partial(world.suspend, host, event.seconds),
            "outage": partial(world.cut, [host.label], event.seconds),
        }
        if event.kind in actions:
            world.scheduler.at(event.at, actions[event.kind])
    num_batches = round(_SECONDS * sum(1 / each for each in step_seconds))
    ends: list[list[float]] = [[] for _ in range(num_hosts)]

    def train(communicator: Communicator, network: SimulatedNetwork) -> Any:
        index, at = starts[world.hosts.index(network)]
        network.sleep(at)
        model = torch.nn.ParameterList([torch.zeros(16, 32)])
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        host = build_algorithm("localsgd", model, optimizer, communicator, _SETTINGS, join=lambda: network)
        worker = Worker([], lambda _: host)
        assert worker.live is not None
        leader = worker.live.leader
        assert leader is not None
        leader.announce = lambda _: None
        worker.live.share_out(Data("", num_batches, lambda _: 0), {})
        while worker.await_batch(before=num_batches):
            worker.batch_queue.mark_used(worker.batch_queue.draw())
            model[0].grad = model[0].detach() - torch.randn(16, 32)
            network.sleep(step_seconds[index])
            worker.step(1)
            ends[index].append(network.now())
        worker.finish()
        worker.close()
        return host.parameters.checksum(), leader.ledger, leader.rounds.bytes_sent

    checksums, ledgers, num_bytes = zip(*filter(None, world.run(train)), strict=True)
    ledger, seconds = ledgers[0], max(map(max, ends))
    if len(set(checksums)) > 1 or ledger.version.samples != num_batches:
        raise RuntimeError("the hosts have ended with different models, or have not used every batch once")
    kept = sum(
        step_seconds[int(label)] * count
        for label, count in zip(ledger.labels, ledger.samples_by_host, strict=True)
    )
    return [
        str(num_hosts),
        f"{100 * kept / schedule.live_seconds(events, num_hosts, seconds):.1f}",
        f"{max(schedule.stops_of_survivors(events, ends, step_seconds)):.1f}",
        f"{max(num_bytes) / ledger.round / 1e3:.0f}",
    ]


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--hosts", type=int, nargs="+", default=[16, 128])
    arguments = parser.parse_args()
    headings = [
        "Hosts",
        "Live time in kept steps, %",
        "Longest stop of a survivor, s",
        "The busiest host sends per round, kB",
    ]
    table = markdown_table(headings, [simulate(each, seed=0) for each in arguments.hosts])
    with own_results.beside(HERE, ["simulated.md"], publish=arguments.publish) as folder:
        write_table(folder / "simulated.md", table)


if __name__ == "__main__":
    main()
