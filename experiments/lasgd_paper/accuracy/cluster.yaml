# The LASGD paper's cluster, scaled to a model of 203,560 bytes. Sending it takes 80 ms, like ResNet-50's 100 MB at
# 10 Gbit/s. A step takes 180 ms, like 64 images on a V100. A runs.yaml sets the numbers of hosts and ranks.
num_hosts: 8
link_bits_per_second: 20.356e+6
latency_seconds: 50.0e-6
ring_from_bytes: 65536
step_seconds: 0.18
step_jitter: 0.07
averages_hosts_first: false  # The stored results use a flat ring over all ranks.
