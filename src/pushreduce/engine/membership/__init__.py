"""Jobs whose hosts come and go (`--join`). Each host is a job of its own, and its first rank talks to the other hosts.

| Module | Subject |
| --- | --- |
| `host` | The ranks of one host, and their batches |
| `algorithm` | The local steps of the host's first rank |
| `handover` | What those steps and the background thread tell each other |
| `rounds` | That thread, which enters memberships and averages the hosts' changes |
| `screening` | The hosts whose weights or changes must stay out of a round |
| `link_timer` | The choice of the number of bits |
| `nearby`, `group` | The further rounds of hosts whose links are far faster than the others' |
| `outsiders`, `transfers`, `fetching` | The model's way to hosts that are not members |
| `shared_model` | The weights that all hosts have in common |
| `ledger` | The counts and batches that belong to those weights, and the choice between two histories |
| `members` | Collective calls among the hosts of one membership |
| `roster` | The agreement on who those hosts are |
| `report`, `split` | What the user sees of the hosts |
"""
