"""Deals out one machine's batches to the ranks of a `DistributedOptimizer`, and counts the samples of each step.

| The ranks | The script has | Module |
| --- | --- | --- |
| Take equal steps, with equal parts of each batch | `prepare` | `dealer.py`, `divided_loader.py` |
| Take equal steps, with parts that follow their speeds | A `DividedBatchSampler` | `dealer.py` |
| Take unequal steps, and get their batches from a queue | `prepare` | `queued_loop.py`, `queued.py` |
| The same | A `SharedBatchSampler` | `sampler_use.py`, `queued.py` |

`script.py` chooses among these, and `divider.py` is the interface of what it chooses. `loader.py` connects a script's
`DataLoader`, and `parts.py` counts the rows that the script has trained on. `divided.py` and `divided_script.py` divide
a batch by the ranks' speeds, also for `train` and for a `DividedStep` under a named algorithm.
"""
