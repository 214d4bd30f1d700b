"""Under `pushreduce run`, a host with several processes sends as much as a host with one."""

import pytest
from slow_cases import slow
from test_run import finish, hosts  # noqa: F401

AVERAGES = """
import sys, torch
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.connection import connect
from pushreduce.communication.runtime.devices import host_memory
from pushreduce.compression.formats import format_named

host_memory._DIRECTORY = sys.argv[1]
ranks = connect()
values = torch.randn(ranks.size, 3_000_001, generator=torch.Generator().manual_seed(0))
own, mean = values[ranks.rank].clone(), torch.empty(values.shape[1])
rounded = ranks.average_compressed_async(own, "rounded", format_named("bfloat16"), out=mean)
torch.testing.assert_close(ranks.average(values[ranks.rank], "exact"), values.mean(0))
torch.testing.assert_close(rounded.wait(), values.mean(0), atol=0.05, rtol=0)
print("bytes per value:", *ranks.allgather(round(account_of(ranks).costs().total.bytes_sent / len(mean), 1)))
torch.testing.assert_close(mean + ranks.average(own, "errors"), values.mean(0))
"""


@pytest.mark.parametrize(
    ("shared_memory", "by_rank"), [("/dev/shm", "6.0 6.0 0.0"), slow("/missing", "8.0 4.0 4.0")]
)
def test_a_host_sends_one_message_unless_it_cannot_share_memory(hosts, tmp_path, shared_memory, by_rank):  # noqa: F811
    (script := tmp_path / "averages.py").write_text(AVERAGES)
    jobs = [hosts.start(host, "--processes", str(host + 1), str(script), shared_memory) for host in range(2)]
    outputs = finish(jobs)
    assert f"bytes per value: {by_rank}" in outputs[0]
    assert ("mount a tmpfs there" in outputs[0]) == (shared_memory == "/missing")
