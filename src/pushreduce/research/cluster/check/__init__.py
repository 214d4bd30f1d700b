"""The work of `pushreduce check-cluster`, which checks that the hosts of a hostfile can train together."""
