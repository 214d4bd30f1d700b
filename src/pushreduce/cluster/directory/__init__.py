"""The rules for a job's working directory, whose files travel between hosts with `--ssh` and under `--ddp`.

| Module | Subject |
| --- | --- |
| `entries` | pushreduce's own entries, environments and caches |
| `ignore_file` | Which entries stay on their host |
| `places` | Where another host's file may be written |
| `user_code` | Which new files the user's scripts would import |
"""
