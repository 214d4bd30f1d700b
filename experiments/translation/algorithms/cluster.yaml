# Imitates a base Transformer (244 MB) at 10 Gbit/s with one GPU per host: sending the model takes 0.2 s, and a worker's
# 3125 tokens take 0.1 s at 11 TFLOP/s. The link is slowed in proportion to this model's 2.35 MB.
num_hosts: 4
link_bits_per_second: 94.0e+6
latency_seconds: 50.0e-6
ring_from_bytes: 65536
step_seconds: 0.1
step_jitter: 0.07
