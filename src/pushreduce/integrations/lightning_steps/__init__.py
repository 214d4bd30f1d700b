"""Makes Lightning take the divided step, under `pushreduce run` and under `PushReduceStrategy`.

| Module | Subject |
| --- | --- |
| `package` | The script's package, which is `lightning.pytorch` or `pytorch_lightning` |
| `steps` | Holds the micro-batches of a step until the last one has come |
| `division` | Runs this rank's forward and backward passes of those micro-batches |
| `records` | Records what a pass logs and collects, and replays it on all ranks |
| `metric_states` | Takes what a pass adds to the metrics of torchmetrics, and adds it on all ranks |
| `outlines` | Separates nested values into their shape and their numbers |
"""
