"""What `pushreduce run --ddp` does inside a script that was written for torchrun.

The script starts as real DDP, on torch's own process group or on pushreduce's. An algorithm may take over when an
optimizer steps parameters of a DDP wrapper: the wrapper stops sending, and that optimizer's `step` runs the algorithm.
Whatever no algorithm can take over, or make faster, stays with DDP.

| Module | Subject |
| --- | --- |
| `request` | The variables with which `run` starts a rank |
| `hooks` | The replaced functions, which are installed when the script imports torch |
| `connection` | Turns `init_process_group` into the connection of the ranks |
| `torch_group` | Starts gloo or NCCL for the script, where the ranks are connected directly |
| `timing` | Times DDP's wait on that group |
| `wrappers` | Builds the script's DDP wrappers, and makes them passive |
| `training` | Decides what happens in each call of an optimizer's `step` |
| `optimizer` | The algorithm behind one of the script's optimizers |
| `overflows` | Makes all ranks skip a step if the gradient of one is not finite |
| `own_calls` | Counts the collective calls that the script makes by itself |
| `checkpoints` | Follows the checkpoints that the script loads and saves |
| `resumption` | Compares the states from which the ranks start |
"""
