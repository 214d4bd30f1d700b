"""The commands of `pushreduce`, one module each, and the dispatcher in `main.py`.

These modules parse arguments and choose exit codes. The work is done by the other packages, which never import them.
"""
