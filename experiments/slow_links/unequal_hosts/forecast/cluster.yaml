# The link does not change the results, because runs.yaml names the algorithms.
num_hosts: 4
link_bits_per_second: 20.0e+6
latency_seconds: 0.025
step_seconds: 2.0
