"""The same contract in one process and in virtual time: all ranks as greenlets, deterministic by their seed.

Who meets whom is decided here; how long a message takes, by a `Transport`: a test's, or a cluster's (`cluster/`).
"""
