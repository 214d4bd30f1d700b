"""The simulated backend, which runs all ranks as greenlets of one process, in virtual time and determined by a seed.

This package matches the ranks' calls with each other. A `Transport` decides how long each message takes: either with
random delays for tests, or from a model of a cluster (`cluster/`).
"""
