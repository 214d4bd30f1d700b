# The seeds, the groups of workers, and the options that each variant adds to settings.yaml.
cluster: ../../../lasgd_paper/accuracy/cluster.yaml
seeds: [0, 1, 2, 3, 4]
baseline: SGD-AR
groups:
  32 workers: {num_hosts: 32}
  32 workers, clipped: {num_hosts: 32, options: --max-grad-norm 1}
  8 workers: {num_hosts: 8}
  8 workers, clipped: {num_hosts: 8, options: --max-grad-norm 1}
  128 workers, clipped:  # Uses the learning rate of 32 workers.
    {num_hosts: 128, options: --max-grad-norm 1 --batch-size-per-rank 8 --reference-batch-size 32}
variants:
  SGD-AR: --algorithm allreduce
  PowerSGD(4), feedback: --algorithm powersgd --residual feedback
