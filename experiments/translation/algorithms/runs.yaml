# The seeds, and the options that each variant adds to settings.yaml.
# Workers with their own Adam moments use twice the learning rate (the square root of 4 workers). See README.md.
cluster: cluster.yaml
num_hosts: 4
seeds: [0, 1, 2, 3, 4]
baseline: SGD-AR
variants:
  SGD-AR: --algorithm allreduce
  SGP: --algorithm sgp --base-lr 0.006
  PowerSGD(4): --algorithm powersgd
  PowerSGD(4), feedback: --algorithm powersgd --residual feedback
  PowerSGD(16): --algorithm powersgd --compression-rank 16
