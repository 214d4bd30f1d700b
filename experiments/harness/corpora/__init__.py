"""Builds small data sets for experiments and tests."""
