"""The `HostNetwork` of real hosts, on gRPC with mutual TLS. It needs one reachable port on one host, and no torch.

| Module | Subject |
| --- | --- |
| `addresses` | The user's list of hosts, the secret, and the port on which this host listens |
| `certificates` | The keys that follow from the secret |
| `streams` | gRPC |
| `messages` | What hosts send each other, with its limits |
| `neighbours` | The hosts to which this one has a link |
| `network` | The statuses and meshes of all hosts, also of those behind a neighbour |
| `reliable` | Messages that outlast a broken link |
| `switchboard` | The ranks of `pushreduce run` behind this host's port |
"""
