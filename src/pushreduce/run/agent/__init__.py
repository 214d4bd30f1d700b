"""`pushreduce run`. An agent on each host starts the script, carries its messages, and restarts it if hosts change.

| Module | Subject |
| --- | --- |
| `options` | The user's command |
| `devices` | This host's GPUs, and the line that names those of all hosts |
| `script` | One start of the script's processes |
| `relay` | The script's output, which may be closed at any time |
| `rendezvous` | The hosts' statuses, and the rules by which they form a worker group |
| `quorum` | Which worker group may upload after a partition |
| `job_folder` | What a command leaves in `.pushreduce/` |
| `terminal` | Where an agent's messages go |
| `agent` | What a host does, from its start to its exit |
| `under_launcher` | `--ddp` as one rank of another launcher, without an agent |

The code that runs inside the script's processes is in `run/trainers` and `run/ddp`.
"""
