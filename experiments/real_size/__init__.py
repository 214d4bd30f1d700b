"""Speed and memory at real model sizes, and the planner's error."""
