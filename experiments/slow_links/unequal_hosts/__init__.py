"""What a slow host, further ranks and an outage do to a job on emulated hosts."""
