"""The rules for a job's working directory, whose files travel between hosts with `--ssh` and under `--ddp`.

| Module | Subject |
| --- | --- |
| `entries` | pushreduce's own entries, environments and caches |
| `ignore_file` | Which entries stay on their host |
| `mistaken_lines` | The lines of ignore files that miss what they plainly mean |
| `likely_credentials` | The files that may hold credentials, which `--ssh` asks about |
| `newest_weights` | Where a finished job has saved its model |
| `places` | Where another host's file may be written |
| `user_code` | Which new files the user's scripts would import |
"""
