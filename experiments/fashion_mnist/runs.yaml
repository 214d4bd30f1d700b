# The seeds, and the options that each variant adds to settings.yaml.
num_ranks: 4
seeds: [0, 1, 2]
known_to_plan: true
variants:
  allreduce: --algorithm allreduce
  lasgd-tau1: --algorithm lasgd --tau-max 1
