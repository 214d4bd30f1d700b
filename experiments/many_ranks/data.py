"""Prepares a small text for fine-tuning from scikit-learn's documentation."""

from __future__ import annotations

import random
import subprocess

from experiments.harness.checkout import ROOT

FOLDER = ROOT / "data" / "many_ranks"
_DOCUMENTATION = ROOT / "data" / "documentation"
_TUNING_BYTES, _MAX_PAGE_BYTES = 140_000, 8000


def prepare() -> None:
    """Copies random short pages into tuning/, until they have `_TUNING_BYTES` together."""
    if not _DOCUMENTATION.exists():
        subprocess.run([ROOT / "scripts" / "get_documentation_text"], cwd=ROOT, check=True, timeout=3600)
    pages = sorted(each for each in _DOCUMENTATION.glob("sklearn.*") if each.stat().st_size < _MAX_PAGE_BYTES)
    random.Random(0).shuffle(pages)
    target = FOLDER / "tuning"
    target.mkdir(parents=True, exist_ok=True)
    num_bytes = 0
    while num_bytes < _TUNING_BYTES and pages:
        page = pages.pop()
        num_bytes += (target / page.name).write_bytes(page.read_bytes())
