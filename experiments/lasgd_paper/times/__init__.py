"""The paper's training times, predicted from a model of its cluster."""
