# A worker is one GPU in WLASGD and a node of four GPUs otherwise. A GPU's batch is 4 here and 64 in the paper.
cluster: cluster.yaml
seeds: [0, 1, 2, 3, 4]
baseline: SGD-AR
groups:
  8 nodes: {num_hosts: 8}
  32 nodes: {num_hosts: 32}
known_to_plan: true
variants:
  SGD-AR: --algorithm allreduce --batch-size-per-rank 16
  SGP: --algorithm sgp --tau 1 --batch-size-per-rank 16
  LASGD: --algorithm lasgd --tau-max 1 --gradient-point 1 --batch-size-per-rank 16
  WLASGD: {options: --algorithm lasgd --tau-max 1 --gradient-point 1 --batch-size-per-rank 4, ranks_per_host: 4}
