"""The code that all oracles share. An oracle replays a recorded run in float64 NumPy from the formulas of a paper."""
