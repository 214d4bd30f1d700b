"""What `pushreduce run --ddp` does inside a script that was written for torchrun.

The script starts as real DDP on pushreduce's process group. When an optimizer first steps parameters of a DDP wrapper,
an algorithm takes over: the wrapper stops sending, and that optimizer's `step` runs the algorithm. Whatever no
algorithm can take over stays with DDP, and so gives DDP's result.

| Module | Subject |
| --- | --- |
| `request` | The variables with which `run` starts a rank |
| `hooks` | The replaced functions, which are installed when the script imports torch |
| `connection` | Turns `init_process_group` into the connection of the ranks |
| `wrappers` | Builds the script's DDP wrappers, and makes them passive |
| `training` | Decides what happens in each call of an optimizer's `step` |
| `optimizer` | The algorithm behind one of the script's optimizers |
| `overflows` | Makes all ranks skip a step if the gradient of one is not finite |
| `own_calls` | Counts the collective calls that the script makes by itself |
| `resumption` | Refuses ranks that have resumed from different steps |
"""
