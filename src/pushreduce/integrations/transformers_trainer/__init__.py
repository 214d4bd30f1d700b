"""The changes to a Transformers `Trainer` that `distribute` and `pushreduce run` share.

| Module | Subject |
| --- | --- |
| `stages` | Wraps each method of the trainer once, and calls pushreduce's handlers in a fixed order |
| `divided_trainer` | Divides the micro-batches of each step |
| `data_order` | Gives all ranks the data in the order that one process would have |
| `pass_logs` | Merges the values that the ranks log while they compute their micro-batches |
| `own_data_metrics` | Combines the metrics of ranks that each have their own data |
"""
