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
  LASGD, point 1: --algorithm lasgd --gradient-point 1
  LASGD, point 0.65: --algorithm lasgd --gradient-point 0.65
  PowerSGD(4), feedback: --algorithm powersgd --residual feedback
  LASGD, default point, not clipped: --algorithm lasgd --max-grad-norm None
  Pipe-SGD(1), damped: --algorithm pipesgd --damped-rank 4
  Pipe-SGD(1), damped, rank 8: --algorithm pipesgd --damped-rank 4 --compression-rank 8
