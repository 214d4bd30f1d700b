# Ranks that wait for exact gradients take one machine's steps.
cluster: cluster.yaml
seeds: [0, 1, 2, 3, 4]
baseline: waiting
groups:
  No warm-up: {num_hosts: 4}
  Warm-up: {num_hosts: 4, options: --warmup-steps 30}
  Lower rate: {num_hosts: 4, options: --learning-rate 0.001}
variants:
  waiting: --algorithm allreduce
  forecast: --algorithm pipesgd --forecast --compression bfloat16
