"""The experiments on a few hosts with slow links: `run`, `auto` and `join`."""
