"""What `pushreduce run --ddp` does inside a script that was written for torchrun.

The script runs as real DDP, on torch's own process group or on pushreduce's. By default, its wrappers get the hook. An
algorithm that the user names takes over instead, when an optimizer steps parameters of a wrapper: the wrapper stops
sending, and that optimizer's `step` runs the algorithm. Whatever neither can take over stays with DDP.

| Module | Subject |
| --- | --- |
| `request` | The variables with which `run` starts a rank |
| `hooks` | The replaced functions, which are installed when the script imports torch |
| `connection` | Turns `init_process_group` into the connection of the ranks |
| `torch_group` | Starts gloo or NCCL for the script, where the ranks are connected directly |
| `own_groups`, `messages` | The script's groups where the ranks are not connected directly |
| `wrappers` | Builds the script's DDP wrappers, and makes them passive |
| `default_hook` | Gives those wrappers the hook |
| `training` | Decides what happens in each call of an optimizer's `step` |
| `optimizer` | The algorithm behind one of the script's optimizers |
| `overflows` | Makes all ranks skip a step if the gradient of one is not finite |
| `own_calls` | Counts the collective calls that the script makes by itself |
| `shared_files` | Makes the script's collective calls wait for its new files to reach the other hosts |
| `other_paths` | Gives another host's paths in that directory this host's form |
| `checkpoints` | Follows the checkpoints that the script loads and saves |
| `resumption` | Compares the states from which the ranks start |
"""
