"""Recognises the files that surely hold credentials. It is cheap enough to ask about every file of a running job."""

from __future__ import annotations

import os
import re

from pathspec import GitIgnoreSpec

from pushreduce.settings.text_file import encoding_of

_WELL_KNOWN = GitIgnoreSpec.from_lines(
    "service?account*.json client_secret*.json kaggle.json rclone.conf stored_tokens .s3cfg .boto .npmrc .pgpass "
    ".dockercfg .databrickscfg .modal.toml .comet.config .passwd-s3fs **/.docker/config.json".split()
)
_PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY( BLOCK)?-----(\s|\\[rn])+[A-Za-z0-9+/]")
_MAX_BYTES = 1 << 14


def is_surely_credential(name: str) -> bool:
    """Returns whether a file has a well-known name of credentials, or is small and holds a private key.

    The file need not exist. The ignore file has no say here, and `is_left_out_by_default` covers names such as `.env`.

    Raises:
        OSError: if the file exists but cannot be read.
    """
    return _WELL_KNOWN.match_file(name) or holds_private_key(name)


def holds_private_key(name: str) -> bool:
    return _PRIVATE_KEY.search(small_text(name) or "") is not None


def small_text(name: str) -> str | None:
    """Returns the content of a regular file that is small enough for credentials, and None for anything else."""
    try:
        if not os.path.isfile(name) or os.path.getsize(name) > _MAX_BYTES:
            return None
        with open(name, "rb", buffering=0) as file:
            content = file.read(_MAX_BYTES)
    except FileNotFoundError:  # A running script may delete its file at any time.
        return None
    # PowerShell's `>` writes UTF-16.
    return content.decode(encoding_of(content), errors="replace")
