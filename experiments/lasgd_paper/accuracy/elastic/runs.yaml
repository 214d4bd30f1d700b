# Give each form the options of its best trial in tuning/.
cluster: ../cluster.yaml
seeds: [0, 1, 2, 3, 4]
baseline: plain
groups:
  16 nodes: {num_hosts: 16, options: --algorithm lasgd --tau-max 1 --gradient-point 1 --batch-size-per-rank 16}
variants:
  elastic: --elastic-alpha 0.5 --elastic-beta 1 --base-lr 0.003125
  plain: --base-lr 0.004375
