"""Jobs whose hosts come and go (`--join`). Each host is a job of its own, and its first rank talks to the other hosts.

| Module | Subject |
| --- | --- |
| `host` | The ranks of one host, and their batches |
| `algorithm`, `leader/` | The local steps of the host's first rank |
| `channel` | The state that those steps share with the background thread |
| `rounds` | That thread, which enters memberships and averages the hosts' changes |
| `screening` | The hosts whose weights or changes must stay out of a round |
| `link_timer` | The choice of the number of bits |
| `grouping`, `group` | The further rounds of hosts whose links are far faster than the others' |
| `recovery/` | The model's way to hosts that are not members |
| `shared_model` | The weights that all hosts have in common |
| `ledger` | The counts and batches that belong to those weights, and the choice between two histories |
| `members` | Collective calls among the hosts of one membership |
| `roster` | The agreement on who those hosts are |
| `description` | The model, optimizer and data that hosts compare before they join |
| `report` | What the user sees of the hosts |

| Term | Meaning |
| --- | --- |
| assign, release | The ledger assigns batches to a host, which releases those that others can use sooner. |
| offer | A host's snapshot of one fragment, which is ready for a round. |
| header | The counts and flags that each host sends at the start of a round. |
| commit | To make part of the shared model. A step is committed with the round of its last fragment. |
| reject | To leave a change that is far too large out of a round. |
| recover | To fetch the shared model from a member, while outside the membership. |
| restart | To drop the uncommitted steps, and continue from the shared model in a new generation. |
"""
