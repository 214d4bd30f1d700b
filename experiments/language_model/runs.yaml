# The seeds, and the options that each variant adds to settings.yaml.
cluster: cluster.yaml
num_hosts: 4
seeds: [0, 1, 2]
baseline: SGD-AR
variants:
  SGD-AR: --algorithm allreduce
  SGP: --algorithm sgp
  PowerSGD(4): --algorithm powersgd
  PowerSGD(4), feedback: --algorithm powersgd --residual feedback
