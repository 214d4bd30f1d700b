# The methods of table 1. A worker is one GPU in WLASGD and a node of four GPUs otherwise.
# A GPU's batch is 4 here and 64 in the paper.
cluster: ../cluster.yaml
seeds: [0]
baseline: SGD-AR
groups:
  8 nodes: {num_hosts: 8}
  16 nodes: {num_hosts: 16}
  32 nodes: {num_hosts: 32}
variants:
  WLASGD: {options: --algorithm lasgd --tau-max 1 --gradient-point 1 --batch-size-per-rank 4, ranks_per_host: 4}
  LASGD: --algorithm lasgd --tau-max 1 --gradient-point 1 --batch-size-per-rank 16
  # With overlap, the authors' code applies half of the weight decay (docs/algorithms.md).
  SGP, authors: >-
    --algorithm sgp --tau 1 --send-ahead --graph alternating-exponential --weight-decay 5e-5 --batch-size-per-rank 16
  SGD-AR: --algorithm allreduce --batch-size-per-rank 16
