# The seeds, and the options that each variant adds to settings.yaml.
cluster: cluster.yaml
num_hosts: 4
seeds: [0, 1, 2]
baseline: SGD-AR
variants:
  SGD-AR: --algorithm allreduce
  LASGD(1): --algorithm lasgd
  LASGD(1), gradient point 0.65: --algorithm lasgd --gradient-point 0.65
  SGP: --algorithm sgp
  PowerSGD(4): --algorithm powersgd
  PowerSGD(4), feedback: --algorithm powersgd --residual feedback
