"""The collective calls of a user's script or trainer: reductions, gathers, broadcasts and barriers.

They may be made at any point of a step. All of them go through `coordinator.py`, which checks that the ranks make the
same call, and keeps a rank that waits in one from blocking the algorithm of the others.
"""
