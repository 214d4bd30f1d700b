"""What `pushreduce run` does inside a script that was written for one GPU.

| Module | Subject |
| --- | --- |
| `startup/sitecustomize` | Python imports it in the script's process and in all its children |
| `hooks` | Seeds, uploads, and the refusal of a script that would train alone |
| `outside_writes` | Notices what the script writes outside the working directory, under `--ssh` |
| `write_log` | The file that lists those writes |
| `trainer` | Connects a Transformers `Trainer` when it starts to train |
| `unaware_trainer` | Divides that trainer's batches and evaluations, while it sees only one process |
| `library_losses` | The losses whose micro-batches are known to be safe to split between ranks |
| `outputs` | Which process writes the trainer's files and reports |
| `facts` | What the hosts compare before the first step |
| `model_settings` | Reads a model's configuration and its layers' attributes for that comparison |
| `loaded_weights` | The checkpoints that the script loads, which the agents compare |
| `last_step` | Saves and restores the trainer's last complete step |
| `loop_state` | The same for a loop with `DividedStep.epochs` |
| `saved_step` | The model and the optimizer in both those states |
| `earlier_states` | Which state the job may resume, and why not the others |
| `state_file` | The file with that state, and how other hosts fetch it |
| `lightning/` | The same for Lightning's `Trainer`, without restarts |
"""

import os
from collections.abc import Mapping
from pathlib import Path

STARTUP_FOLDER = Path(__file__).with_name("startup")
UNATTACHED = (
    "pushreduce run found no Trainer of transformers or Lightning in it, so each host would get its own model. "
    "If the script works under torchrun, add --ddp to the options of pushreduce run. "
    "Otherwise move the forward pass into a function, and let a DividedStep call it:\n"
    "    step = pushreduce.DividedStep(model, optimizer)\n"
    "    for batch in loader:\n"
    "        optimizer.zero_grad()\n"
    "        loss = step.backward(batch, loss_of)  # instead of loss_of(batch).backward()\n"
    "        optimizer.step()"
)
"""The end of the message for a script to which pushreduce has found no way to attach itself."""


def with_startup_folder(variables: Mapping[str, str]) -> dict[str, str]:
    """Returns a copy of the environment variables with `STARTUP_FOLDER` at the front of PYTHONPATH.

    Python then imports that folder's `sitecustomize`, which attaches pushreduce to a process and to all its
    children.
    """
    folders = filter(None, [str(STARTUP_FOLDER), variables.get("PYTHONPATH")])
    return {**variables, "PYTHONPATH": os.pathsep.join(folders)}
