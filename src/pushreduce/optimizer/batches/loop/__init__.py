"""Follows a script's own loop whose ranks divide each batch. Begin with `divided_loop.py`.

It sees the script's iterations over a loader, its requests for batches with `next`, and its collective calls, such as
`finish()`. A script may also only look at a batch without training, as with `next(iter(loader))`.
"""
