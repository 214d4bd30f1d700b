"""The working directory that the hosts of `pushreduce run --ddp` share, although each has its own disk.

An agent announces each changed file as soon as it is closed, or else before its writer's next collective call. The
other agents pull the content that they lack into a folder of their own. Before such a call, or after a quiet moment,
the writer commits its changes, and the others put them all in place at once.

The script's calls over all ranks divide the job into epochs. A file that two hosts write differently in one epoch stays
each host's own, and must not be read. A host puts nothing in place before its ranks have reached the call too, unless
they keep the writer waiting.

| Module | Subject |
| --- | --- |
| `directory` | The thread that does the work, from the start of a worker group to its end |
| `exchange` | That work, once the hosts know which of them share a disk anyway |
| `messages` | What the agents tell each other |
| `peer` | What an agent knows about another host |
| `gate_server` | The ranks that wait before a call. Their side is in `communication/runtime/file_gate`. |
| `watcher` | The changed names, from the kernel's `notifications` or from scans |
| `writers` | The files that the script keeps open or mapped, according to `openings` |
| `scope` | Which entries may travel |
| `record` | The versions that this host has, which outlast a stopped job |
| `outbox` | This host's changes, until all others have them |
| `inbox` | Another host's changes, until they are in place |
| `downloads` | The content of those changes |
| `chain` | Passes that content on to the next host |
| `conflicts` | Whether such a change counts here |
| `placing` | Applies such a change |
| `outdated` | The files that must not be read |
| `disk` | The renamings by which it does, and the host's own files that are set aside |
| `unfinished` | The checkpoints whose copy was interrupted in an earlier start |
| `progress` | The lines about a long copy |
"""
