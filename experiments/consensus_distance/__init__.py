"""How the consensus distance relates to the final accuracy."""
