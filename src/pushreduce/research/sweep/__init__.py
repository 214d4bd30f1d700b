"""`pushreduce sweep`: trains many runs from one file, and summarises them over their seeds.

`file` reads the file, `plan` expands it into runs, `definitions` notices runs that have changed, and `processes` trains
the others. `results`, `used_settings` and `table` tabulate the outcome, and `curves` and `target_figure` draw it.
"""
