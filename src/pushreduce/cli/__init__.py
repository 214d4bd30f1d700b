"""What `scripts/` and `src/train.py` start, one module or folder a command: arguments, order of work, exit code.

A command's own work may be here; what two commands need belongs to a room below. Nothing below imports this.
"""
