"""scripts/check_cluster: whether the hosts of a hostfile can train together, and what is to be repaired where."""
