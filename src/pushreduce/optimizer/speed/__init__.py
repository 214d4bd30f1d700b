"""Measures a job's speed by the wall clock, beside that of its fastest host alone.

- `laps` has the record of how a rank has spent some steps, and compares the ranks' records with one host.
- `step_clock` times a script's steps, and makes those records.
- `exchange` sends those records between the ranks in the background.
- `meter` follows the steps of one optimizer, and `report` tells the user the result, in the words of `wording`.
"""
