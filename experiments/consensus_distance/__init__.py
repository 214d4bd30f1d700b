"""The relation between the consensus distance and the final accuracy."""
