"""What a cluster costs: its numbers, its network of shared links, and the times that follow from both.

Arithmetic and events, no torch and no algorithm; `transport.py` alone puts ranks on it. Simulated runs and the planner
take their times from here.
"""
