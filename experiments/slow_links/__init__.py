"""The experiments on a few hosts with slow links: the speed of `run`, and the model that rounded gradients give."""
