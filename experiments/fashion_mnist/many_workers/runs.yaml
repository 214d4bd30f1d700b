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
  "SGP, momentum 0.95 corrected": --algorithm sgp --momentum 0.95 --base-lr 0.003125 --momentum-correction 0.2
