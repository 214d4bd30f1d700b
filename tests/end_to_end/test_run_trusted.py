"""`pushreduce run` with direct connections between its ranks: on a trusted network, and on a single host."""

import re

import pytest
from slow_cases import slow
from test_run import EXACT, FINETUNE, await_text, finish, hosts  # noqa: F401

TRUSTED = "--trusted-network"
AVERAGES = """
import torch
from pushreduce.communication.runtime.connection import connect
from pushreduce.communication.runtime.sockets import bytes_delivered
from pushreduce.communication.torch_distributed.agent_groups import AgentGroups
from pushreduce.compression.formats import format_named

ranks = connect()
send, AgentGroups.send = AgentGroups.send, None
values = torch.randn(ranks.size, 3_000_001, generator=torch.Generator().manual_seed(0))
torch.testing.assert_close(ranks.average(values[ranks.rank], "exact"), values.mean(0))
print("MB through sockets:", sum(ranks.allgather(sum(bytes_delivered(to_other_hosts=False).values()))) // 10**6)
own, mean = values[ranks.rank].clone(), torch.empty(values.shape[1])
rounded = ranks.average_compressed_async(own, "rounded", format_named("bfloat16"), out=mean).wait()
torch.testing.assert_close(rounded, values.mean(0), atol=0.05, rtol=0)
ranks.barrier()
AgentGroups.send = send
"""


@pytest.mark.parametrize(("num_hosts", "megabytes"), [(1, 24), slow(2, 72)])
def test_no_average_passes_through_an_agent(hosts, tmp_path, num_hosts, megabytes):  # noqa: F811
    """The 12 MB travel each way between a host's two ranks, and between the hosts."""
    (script := tmp_path / "averages.py").write_text(AVERAGES)
    words = ["--min-hosts", str(num_hosts), *[TRUSTED] * (num_hosts - 1), "--processes", "2", str(script)]
    output = finish([hosts.start(host, *words) for host in range(num_hosts)])[0]
    assert f"MB through sockets: {megabytes}\n" in output


@pytest.mark.slow
def test_hosts_that_differ_in_their_trust_are_refused(hosts):  # noqa: F811
    jobs = [hosts.start(0, TRUSTED, "--ddp", FINETUNE), hosts.start(1, "--ddp", FINETUNE)]
    for output in finish(jobs, 2):
        assert "error: --trusted-network is True on" in output


@pytest.mark.slow
def test_a_trainer_outlasts_a_killed_host_and_a_stop(hosts):  # noqa: F811
    words = [TRUSTED, *EXACT, FINETUNE]
    (first_hold := hosts.disk(0) / "hold4").touch()
    (second_hold := hosts.disk(1) / "hold7").touch()
    (third_hold := hosts.disk(1) / "hold11").touch()
    first, second = hosts.start_both(*words)
    await_text(first, "step 4 done")
    first.kill()
    first_hold.unlink()
    await_text(second, "step 7 done")
    first = hosts.start(0, *words)
    await_text(second, "is ready to join")
    second_hold.unlink()
    await_text(second, "step 11 done")
    for job in (first, second):
        job.terminate()
    await_text(second, "pushreduce: stopping")
    third_hold.unlink()
    output = "".join(finish([first, second], 143) + finish(hosts.start_both(*words)))
    assert re.search("resuming after step 1[12]", output)
    assert "Traceback" not in output
    hosts.assert_as_alone([FINETUNE])
