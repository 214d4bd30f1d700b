"""The performance model of a cluster: its parameters, its network of shared links, and the resulting times.

Simulated runs and the planner both take their times from this package. It consists of arithmetic and discrete events,
without torch or algorithm code. Only `transport.py` connects it to simulated ranks.
"""
