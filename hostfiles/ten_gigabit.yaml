# Eight hosts with one accelerator each, on 10 Gbit/s Ethernet. A step of ResNet-50 with 64 images takes 0.18 s and
# varies by 10 %. The numbers are estimates for `pushreduce plan`; `pushreduce calibrate` measures those of a real cluster.
# src/pushreduce/communication/simulated/cluster/model.py explains all names and units.
num_hosts: 8
ranks_per_host: 1
link_bits_per_second: 9.4e+9           # the TCP throughput of a 10 Gbit/s link
latency_seconds: 50.0e-6               # the one-way time of a small message
average_overhead_seconds: 2.0e-3       # Horovod's cycle (1 ms) and negotiation
average_overhead_seconds_per_doubling: 0.2e-3
average_seconds_per_byte: 0.2e-9       # the time for copying and summing
put_overhead_seconds: 1.0e-3
put_seconds_per_byte: 0.1e-9
step_seconds: 0.18
step_jitter: 0.1
relative_uncertainty:                  # the half-width of the 95 % interval of each value, relative to the value
  link_bits_per_second: 0.1
  latency_seconds: 0.5
  average_overhead_seconds: 0.5
  average_overhead_seconds_per_doubling: 0.5
  average_seconds_per_byte: 0.5
  put_overhead_seconds: 0.5
  put_seconds_per_byte: 0.5
  step_seconds: 0.1
  step_jitter: 0.3
