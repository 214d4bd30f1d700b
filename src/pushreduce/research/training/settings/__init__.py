"""The settings of a run. `run.py` combines the sections of all components. This package does not import torch."""
