"""The throughput in the summary of a host that has joined others."""

from pushreduce.research.training.joining import JobThroughput


def test_hosts_that_pause_for_different_times_report_the_same_throughput():
    # The job gains 2 samples per second. One host takes no step from 10 s to 40 s, because it evaluates.
    steady, pausing = JobThroughput(), JobThroughput()
    for now in range(0, 51, 5):
        steady.add(2 * now, now)
        if not 10 < now < 40:
            pausing.add(2 * now, now)
    assert steady.samples_per_second == pausing.samples_per_second == 2


def test_the_samples_from_before_a_host_joined_do_not_count():
    throughput = JobThroughput()
    throughput.add(0, 0.0)
    throughput.add(1000, 1.0, has_rejoined=True)
    assert throughput.samples_per_second is None
    throughput.add(1030, 11.0)
    assert throughput.samples_per_second == 3
