# An unscaled cluster: the 44 MB model on Gigabit Ethernet, with the step time of half a CPU core.
num_hosts: 4
link_bits_per_second: 1.0e+9
latency_seconds: 50.0e-6
ring_from_bytes: 65536
step_seconds: 0.5
step_jitter: 0.07
