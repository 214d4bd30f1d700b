"""Jobs whose hosts come and go (`--join`). Each host is a job of its own, and its first rank talks to the other hosts.

| Module | Subject |
| --- | --- |
| `host` | The ranks of one host, and their batches |
| `algorithm` | The local steps of the host's first rank |
| `rounds` | The background thread, which averages the hosts' changes and sends the model to joiners |
| `shared_model` | The weights that all hosts have in common |
| `ledger` | The counts and batches that belong to those weights, and the choice between two histories |
| `members` | Collective calls among the hosts of one membership |
| `roster` | The agreement on who those hosts are |
| `report` | What the user sees of the hosts |
"""
