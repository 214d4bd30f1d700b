"""Whether a second machine helps, according to the rule of `auto`."""
