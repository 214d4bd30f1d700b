"""Whether a second machine helps, according to the rules of `forecast` and `streaming`."""
