"""Chooses the settings of `auto` (`synchronous_choice`), and of `forecast` and `streaming` (`timed_choice`)."""
