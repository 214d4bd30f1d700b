"""`pushreduce run --ssh`. One terminal prepares all hosts, starts an agent of `run/agent` on each, and shows the job.

The terminal has one ssh connection to each host, which carries its requests to a helper and any tunnels. An agent is
detached from that connection, so that it outlasts a drop. It writes its output and its `Report` to files, which the
terminal polls. Each poll renews a `Lease`, without which the agent saves and stops.

| Module | Subject |
| --- | --- |
| `job` | The stages of a start, from connecting to fetching the results |
| `targets` | The user's list of hosts |
| `connection` | The ssh process of one host, and the requests to its helper |
| `host` | What the terminal knows about one host |
| `installation` | pushreduce and its dependencies on a host |
| `selection` | Which files of the working directory are copied |
| `disclosure` | What the user is told and asked before they leave |
| `named_paths` | The paths in a command that lead out of the working directory |
| `copying` | The way of files to a host, and of the results back |
| `results` | Which files are fetched at the end, or by the next start |
| `outside_results` | The way of the files that the script has written outside the working directory |
| `states` | The way of a stopped job's states to this machine, and to any hosts |
| `ledger` | What the terminal remembers between two starts |
| `routes` | Which hosts call each other directly, and which through a tunnel |
| `supervisor` | Polls the agents, reconnects, and decides when the job is over |
| `outcome` | What the agents' last reports mean |
| `output` | Which of the hosts' lines the user sees |
| `display` | The terminal, with a live line for each host |
| `messages` | What the terminal and an agent tell each other |
| `detached_agent` | The agent's side of that |
| `helper/` | The program that answers the terminal on a host |
"""
