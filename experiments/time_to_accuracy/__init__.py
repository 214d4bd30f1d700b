"""Measurements that relate iteration times and accuracy."""
