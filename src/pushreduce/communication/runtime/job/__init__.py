"""What identifies a job under `pushreduce run`: its facts (`job_facts`), which include the user's code (`own_code`)."""
