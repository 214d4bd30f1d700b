# Seeds, and for every variant the options that it adds to settings.yaml. Real ranks of one machine.
num_ranks: 4
seeds: [0]
baseline: SGD-AR
variants:
  SGD-AR: --algorithm allreduce
  SGD-AR, float32: --algorithm allreduce --autocast none
  LASGD(1): --algorithm lasgd
  SGP: --algorithm sgp
  DiLoCo(5): --algorithm localsgd --local-steps 5 --outer nesterov --outer-lr 0.7 --outer-momentum 0.5
