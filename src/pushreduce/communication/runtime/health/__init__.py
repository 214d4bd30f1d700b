"""Detects lost ranks and hosts, handles stop signals, and shuts a job down without leaving a rank waiting."""
