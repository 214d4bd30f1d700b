"""The settings that the names `auto`, `forecast` and `streaming` stand for.

`auto` is all-reduce SGD, whose bits `compression.bit_chooser` follows during training. It measures nothing here unless
the fastest host is to train alone. `forecast` and `streaming` choose their settings once, from the link and the steps.

| Module | Subject |
| --- | --- |
| `choice` | The entry point, `Chooser`, which measures a job and returns a `Choice` |
| `measurement` | How averages are timed |
| `memory` | How much of a GPU's memory a job leaves free |
| `facts` | The measurements and the description of the job |
| `speeds` | How unequal the workers are |
| `candidates` | The algorithms and settings that can be chosen |
| `options` | The rules, which pick the settings from the facts |
| `explanation` | The lines that tell the user about a choice |
| `joining_choice` | The simpler choice for hosts that come and go |
"""
