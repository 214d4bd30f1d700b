"""Communication between ranks: the `interface`, and its backends `mpi`, `torch_distributed` and `simulated`.

No backend depends on another one. The two for real clusters share `runtime`, which also chooses between them.
Algorithms depend only on the interface.
"""
