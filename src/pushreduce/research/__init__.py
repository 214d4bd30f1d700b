"""The research program, which trains the built-in workloads with the papers' algorithms and compares those.

| Package | Contents |
| --- | --- |
| `training` | The program `train`, with its schedules, evaluation, checkpoints and reports |
| `simulation` | Calibration, the prediction of training time, and the replay of recorded runs |
| `sweep` | Grids of runs, with their tables and figures |
| `cluster` | The tools for MPI: the launcher, the supervisor, Horovod's build and the emulated cluster |
| `recipes` | Ready-made settings files |

The data and the models are in `pushreduce.workloads`, where plug-ins import them.
"""
