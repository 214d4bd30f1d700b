"""The paper's accuracy comparison, at a reduced scale."""
