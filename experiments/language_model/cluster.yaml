# Imitates GPT-2 (498 MB) at 10 Gbit/s with one GPU per host: sending the model takes 0.4 s, and 16 sequences of 1024
# tokens take 0.12 s at 100 TFLOP/s. The link is slowed in proportion to this model's 895 kB.
num_hosts: 4
link_bits_per_second: 18.0e+6
latency_seconds: 50.0e-6
ring_from_bytes: 65536
step_seconds: 0.122
step_jitter: 0.07
