# All train as on 10 Gbit/s, by cluster.yaml: on the other networks they take the same or nearly the same updates. Not so
# LASGD(5), whose averages take five steps on 1 Gbit/s: that is what it has. Who needs longer until 80 % has more epochs.
cluster: cluster.yaml
num_hosts: 8
seeds: [0, 1, 2]
variants:
  SGD-AR: --algorithm allreduce
  LASGD(1): --algorithm lasgd
  LASGD(5): --algorithm lasgd --tau-max 5 --epochs 1 --emulated-step-seconds 0.06 --emulated-jitter 0.1
  SGP: --algorithm sgp
  OSGP(1): --algorithm sgp --tau 1
  Local SGD(8): --algorithm localsgd
  DiLoCo(8): --algorithm localsgd --outer nesterov --outer-lr 0.7 --outer-momentum 0.5
  CO2(8): --algorithm localsgd --delay-steps 8 --epochs 1
  Pipe-SGD(1): --algorithm pipesgd --damped-rank 0 --epochs 1.5
  D-PSGD: --algorithm dpsgd
  AD-PSGD: --algorithm adpsgd
  P-Reduce(2): --algorithm preduce
  EASGD(4), 4 shards: --algorithm easgd --centre-shards 4 --epochs 1
  Parameter server, 4 ranks: --algorithm parameter-server --servers 4
  PowerSGD(4): --algorithm powersgd
  PowerSGD(4), feedback: --algorithm powersgd --gradient-rest feedback
