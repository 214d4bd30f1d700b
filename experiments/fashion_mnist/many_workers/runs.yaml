# The seeds, and the options that each variant adds to settings.yaml.
cluster: ../../lasgd_paper/accuracy/cluster.yaml
num_hosts: 32
seeds: [0, 1, 2, 3, 4]
baseline: SGD-AR
known_to_plan: true
variants:
  SGD-AR: --algorithm allreduce
  PowerSGD(4): --algorithm powersgd
  PowerSGD(4), feedback: --algorithm powersgd --residual feedback
  LASGD: --algorithm lasgd --gradient-point 1
  LASGD, gradient point 0.65: --algorithm lasgd --gradient-point 0.65
  "LASGD, gradient point 0.5, half the rate": --algorithm lasgd --gradient-point 0.5 --base-lr 0.003125
  "SGP, momentum 0.95 corrected": --algorithm sgp --momentum 0.95 --base-lr 0.003125 --momentum-correction 0.2
  "OSGP, momentum 0.95 corrected": --algorithm sgp --tau 1 --momentum 0.95 --base-lr 0.003125 --momentum-correction 0.1
  Pipe-SGD(1), damped: --algorithm pipesgd --damped-rank 4
  Pipe-SGD(1), damped, rank 8: --algorithm pipesgd --damped-rank 4 --compression-rank 8
  # Four workers per host with a quarter of the batch each, which keeps SGD-AR's global batch and learning rate.
  PowerSGD(4), 128 workers: {options: --algorithm powersgd --batch-size-per-rank 4, ranks_per_host: 4}
  PowerSGD(4), feedback, 128 workers:
    {options: --algorithm powersgd --residual feedback --batch-size-per-rank 4, ranks_per_host: 4}
  LASGD, gradient point 0.5, half the rate, 128 workers:
    {options: --algorithm lasgd --gradient-point 0.5 --base-lr 0.003125 --batch-size-per-rank 4, ranks_per_host: 4}
  Pipe-SGD(1), damped, 128 workers: {options: --algorithm pipesgd --damped-rank 4 --batch-size-per-rank 4, ranks_per_host: 4}
  Pipe-SGD(1), damped, rank 8, 128 workers:
    {options: --algorithm pipesgd --damped-rank 4 --compression-rank 8 --batch-size-per-rank 4, ranks_per_host: 4}
