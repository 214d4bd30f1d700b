"""Under `pushreduce run`, a host with several processes sends as much as a host with one."""

from test_run import finish, hosts  # noqa: F401

AVERAGES = """
import torch
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.connection import connect
from pushreduce.compression.formats import format_named

ranks = connect()
values = torch.randn(ranks.size, 3_000_001, generator=torch.Generator().manual_seed(0))
own, mean = values[ranks.rank].clone(), torch.empty(values.shape[1])
rounded = ranks.average_compressed_async(own, "rounded", format_named("bfloat16"), out=mean)
torch.testing.assert_close(ranks.average(values[ranks.rank], "exact"), values.mean(0))
torch.testing.assert_close(rounded.wait(), values.mean(0), atol=0.05, rtol=0)
print("bytes per value:", *ranks.allgather(round(account_of(ranks).costs().total.bytes_sent / len(mean), 1)))
torch.testing.assert_close(mean + ranks.average(own, "errors"), values.mean(0))
"""


def test_a_host_sends_one_message(hosts, tmp_path):  # noqa: F811
    (script := tmp_path / "averages.py").write_text(AVERAGES)
    jobs = [hosts.start(host, "--processes", str(host + 1), str(script)) for host in range(2)]
    assert "bytes per value: 6.0 6.0 0.0" in finish(jobs)[0]
