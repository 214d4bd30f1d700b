"""Generates the tables and plots that compare all algorithms."""
