"""Reads the files from which NCCL takes the variables that the environment lacks. It does not import torch."""

from __future__ import annotations

import os
from pathlib import Path

INTERFACE_VARIABLE = "NCCL_SOCKET_IFNAME"
_SITE_FILE = "/etc/nccl.conf"


def names_interface() -> bool:
    """Returns whether the user's or the site's file chooses NCCL's interface. A variable would override that."""
    paths = (os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf"), _SITE_FILE)
    texts = (Path(path).read_text(errors="replace") for path in paths if os.access(path, os.R_OK))
    return any(line.startswith(f"{INTERFACE_VARIABLE}=") for text in texts for line in text.splitlines())
