# A Transformer of base size (61 million parameters) on 10 Gbit/s between hosts of one accelerator: its 244 MB take 0.2 s on a
# link, and a worker's 3125 of 25 000 tokens 0.1 s at 11 TFLOP/s. Here the model has 2.35 MB, and the link is slower by as much.
num_hosts: 4
link_bits_per_second: 94.0e+6
latency_seconds: 50.0e-6
ring_from_bytes: 65536
step_seconds: 0.1
step_jitter: 0.07
