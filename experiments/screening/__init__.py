"""A fast screening of update rules on a small perceptron."""
