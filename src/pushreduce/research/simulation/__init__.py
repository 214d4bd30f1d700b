"""Tools that compute with clusters and runs instead of training: calibration, planning and replay.

Calibration fits a cluster model to measured times. Planning predicts iteration times from that model and recommends an
algorithm. Replay checks the trace of a recorded run against the algorithm's float64 oracle.
"""
