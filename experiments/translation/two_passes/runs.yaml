# Every algorithm, with its options of ../algorithms.
cluster: ../algorithms/cluster.yaml
num_hosts: 4
seeds: [0, 1, 2, 3, 4]
baseline: SGD-AR
variants:
  SGD-AR: --algorithm allreduce
  Pipe-SGD(1): --algorithm pipesgd --damped-rank 0 --adam-betas 0.5 0.98 --base-lr 0.002
  EASGD(1), 2 shards: --algorithm easgd --centre-shards 2 --communication-period 1 --base-lr 0.006
  LASGD(1): --algorithm lasgd --base-lr 0.006
  SGP: --algorithm sgp --base-lr 0.006
  Local SGD(8): --algorithm localsgd --base-lr 0.006
  D-PSGD: --algorithm dpsgd --base-lr 0.006
  AD-PSGD: --algorithm adpsgd --base-lr 0.006
  P-Reduce(2): --algorithm preduce --base-lr 0.006
  Parameter server, 2 ranks: --algorithm parameter-server --servers 2 --base-lr 0.006
  PowerSGD(4), feedback: --algorithm powersgd --gradient-rest feedback
