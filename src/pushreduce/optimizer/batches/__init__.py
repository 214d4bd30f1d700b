"""The dividers that give each rank its batches, and that weigh its gradients in each step.

There are two policies for the batches that one machine's loader would yield:

| Policy | The ranks | A loop |
| --- | --- | --- |
| `divided.py` | Take equal steps, and divide every batch by their speeds | `loop/divided_loop.py` |
| `queued.py` | Take unequal steps, and are assigned their batches from a queue | `queued_loop.py` |

`script.py` chooses the divider for a `DistributedOptimizer`, and `divider.py` is the interface between the two.
`loader.py` connects a script's `DataLoader` to either policy. `divided_script.py` has what a divided loop
shares with a `DividedStep` under a named algorithm.
"""
