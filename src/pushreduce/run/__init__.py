"""`pushreduce run`, which trains an unchanged script on several hosts.

| Package | Contents |
| --- | --- |
| `agent` | The process on each host that meets the others, and starts and restarts the script |
| `ssh` | Starts the agents from one terminal, copies the working directory and fetches the results |
| `trainers` | What happens inside a script for one GPU, whose trainer then takes divided steps |
| `ddp` | What happens inside a script for torchrun, under `--ddp` |
| `sharing` | Keeps the hosts' working directories alike under `--ddp` |
| `directory` | Says which files of a working directory may leave their host |
"""
