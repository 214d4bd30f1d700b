"""The `Algorithm` base class, the `AlgorithmSpec` that describes an algorithm, and their supporting classes."""
