"""The machine's uptime, also in builds of Python that do not name its clock."""

import time

import pytest

from pushreduce.communication.interface.clock import seconds_since_boot


@pytest.mark.skipif(
    not hasattr(time, "CLOCK_BOOTTIME"), reason="the test needs the name that it then removes"
)
def test_the_uptime_comes_from_the_boot_clock_even_if_python_lacks_its_name(monkeypatch):
    boot_clock = time.CLOCK_BOOTTIME
    monkeypatch.delattr(time, "CLOCK_BOOTTIME")
    monkeypatch.setattr(time, "clock_gettime", {boot_clock: 12.5}.get)
    assert seconds_since_boot() == 12.5
