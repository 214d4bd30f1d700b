"""The algorithms run on every backend, so their code, comments and messages name none."""

import re
from pathlib import Path

from pushreduce import algorithms


def test_no_algorithm_file_mentions_a_backend() -> None:
    package = Path(algorithms.__file__).parent
    # The worker is no algorithm. It shards a host's model with torch's own process groups.
    files = sorted(path for path in package.rglob("*.py") if not path.is_relative_to(package / "worker"))
    backend = re.compile(r"horovod|\bmpi|nccl|gloo|torch[._]distributed", re.IGNORECASE)
    assert files
    assert [str(each) for each in files if backend.search(each.read_text())] == []
