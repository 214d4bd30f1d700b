"""What stands between a user's script and its algorithm, behind `DistributedOptimizer`.

A script may write parameters, load states and clip gradients, and its optimizer may keep weights of its own. The
modules here make each of these take effect as it would under DDP, or refuse it in one line.
"""
