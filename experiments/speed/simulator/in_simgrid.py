"""Computes the arrival times of a message pattern with SimGrid, under the Python of Debian's python3-simgrid.

    /usr/bin/python3 experiments/speed/simulator/in_simgrid.py [--cfg=SETTING ...] < PATTERN.json

The input has num_hosts, bits_per_second, latency_seconds and messages. A message is [source, target, bytes, delay in
seconds, indices of the messages that it waits for]. The output is a list with the arrival time of each message in
seconds. Messages within a host take no time. The script needs only SimGrid and the standard library.
"""

import heapq
import json
import sys

from simgrid import Actor, Comm, Engine, LinkInRoute, NetZone, this_actor


def build_platform(pattern):
    """Builds a star of hosts with full-duplex links of the given bandwidth. Each link has half of the latency."""
    zone = NetZone.create_star_zone("cluster")
    for number in range(pattern["num_hosts"]):
        host = zone.create_host(str(number), 1e9)
        link = zone.create_split_duplex_link(f"link {number}", pattern["bits_per_second"] / 8)
        link.set_latency(pattern["latency_seconds"] / 2).seal()
        zone.add_route(host.netpoint, None, None, None, [LinkInRoute(link, LinkInRoute.Direction.UP)], True)
    zone.seal()


def send_all(engine, messages, arrivals):
    """Runs as a single actor that starts each message when it is due and waits for the next event."""
    num_missing = [len(waits_for) for *_, waits_for in messages]
    waiting = [[] for _ in messages]
    due, in_flight = [], []  # (seconds, message), (communication, message)
    for index, (_, _, _, delay, waits_for) in enumerate(messages):
        for before in waits_for:
            waiting[before].append(index)
        if not waits_for:
            heapq.heappush(due, (delay, index))

    def arrive(index):
        arrivals[index] = engine.clock
        for later in waiting[index]:
            num_missing[later] -= 1
            if not num_missing[later]:
                heapq.heappush(due, (engine.clock + messages[later][3], later))

    while due or in_flight:
        while due and due[0][0] <= engine.clock:
            _, index = heapq.heappop(due)
            source, target, num_bytes, _, _ = messages[index]
            if source == target:
                arrive(index)
            else:
                hosts = (engine.host_by_name(str(host)) for host in (source, target))
                in_flight.append((Comm.sendto_async(*hosts, round(num_bytes)), index))
        if not in_flight:
            if due:
                this_actor.sleep_until(due[0][0])
            continue
        timeout = due[0][0] - engine.clock if due else -1.0
        if due and timeout <= 0:
            continue
        position = Comm.wait_any_for([comm for comm, _ in in_flight], timeout)
        if position >= 0:
            arrive(in_flight.pop(position)[1])


def main():
    pattern = json.load(sys.stdin)
    engine = Engine(sys.argv)
    build_platform(pattern)
    arrivals = [0.0] * len(pattern["messages"])
    Actor.create("sender", engine.host_by_name("0"), send_all, engine, pattern["messages"], arrivals)
    engine.run()
    print(json.dumps(arrivals))


if __name__ == "__main__":
    main()
