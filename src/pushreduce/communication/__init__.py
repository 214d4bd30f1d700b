"""Communication between ranks: the `interface`, and its two backends, `mpi` and `simulated`.

Each backend depends on the interface and not on the other backend. Algorithms depend only on the interface.
"""
