"""The changes to a Transformers `Trainer` that `distribute` and `pushreduce run` share.

| Module | Subject |
| --- | --- |
| `stages` | The one wrapper of each of its methods, which calls its clients in a written order |
| `divided_trainer` | Divides the micro-batches of each step |
| `data_order` | Keeps the order of the data that of one process |
| `own_data_metrics` | Combines the metrics of ranks that each have their own data |
"""
