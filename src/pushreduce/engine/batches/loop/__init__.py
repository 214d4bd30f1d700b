"""Follows a script's own loop whose ranks divide each batch. Begin with `divided_loop.py`."""
