"""What identifies a job under `pushreduce run`: its facts (`job_facts`).

They include the user's code (`own_code`) and configuration files (`config_files`), apart from the values that only
describe a host (`fingerprints`).
"""
