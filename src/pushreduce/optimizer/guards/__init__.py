"""The code behind `DistributedOptimizer` that mediates between a user's script and its algorithm.

A script may write parameters, load states and clip gradients, and its optimizer may keep its own copy of the weights.
These modules either make each such action take effect as it would under DDP, or reject it with a one-line error.
`worker.py` runs them as a list, through the hooks in `guard.py`.
"""
