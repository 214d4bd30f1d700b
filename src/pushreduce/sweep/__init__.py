"""`pushreduce sweep`: trains many runs from one file, and summarises them over their seeds.

`plan` expands the file into runs, `definitions` notices runs that have changed, and `processes` trains the others.
`results`, `table` and `curves` write the outcome.
"""
