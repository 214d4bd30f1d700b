"""Implements interfaces of earlier releases in terms of the current ones.

These modules are imported only through the tables in `moved_names.py` and `changed_calls.py`. A function whose first
argument is `current` adapts an old signature, and `current` is the function that it stands in for.
"""
