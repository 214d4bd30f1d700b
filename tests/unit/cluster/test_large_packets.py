"""The size of the packets that an emulated link passes to its token bucket."""

from __future__ import annotations

import pytest

from pushreduce.research.cluster.emulated import large_packets, plan


def sizes(first_rate, rate, **fields):
    cluster = plan.Cluster("a", 2, first_rate, 0, "sshd", **fields)
    return [int(command[-1]) for command in large_packets.commands(cluster, "node0", rate)]


@pytest.mark.parametrize("rate", ["400mbit", "1gbit", "100gbit"])
def test_a_packet_and_its_headers_fit_the_bucket_at_both_ends(rate):
    at_host, at_switch = sizes(rate, rate)
    assert 64 * 1024 < at_host == at_switch < min(512 * 1024, plan.burst_bytes(rate) * 1448 / 1514)


def test_a_change_of_rate_never_raises_the_size():
    assert sizes("1gbit", "20gbit") == sizes("1gbit", "1gbit")
    assert sizes("1gbit", "10mbit") == [64 * 1024] * 2
    assert sizes("100mbit", "20gbit") == []


@pytest.mark.parametrize("fields", [{"has_fair_links": True}, {"delay_by": "netem"}, {"time_stretch": 2.0}])
def test_links_that_work_packet_by_packet_keep_the_default(fields):
    assert sizes("1gbit", "1gbit", **fields) == []
