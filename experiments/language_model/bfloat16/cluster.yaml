# Nothing is scaled: the model's 44 MB on Gigabit Ethernet, and the time that half of a core needs for a step.
num_hosts: 4
link_bits_per_second: 1.0e+9
latency_seconds: 50.0e-6
ring_from_bytes: 65536
step_seconds: 0.5
step_jitter: 0.07
