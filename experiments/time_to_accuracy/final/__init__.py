"""The effect of jitter, and a check of the planner's advice."""
