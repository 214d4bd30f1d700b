"""Downloads and prepares the data sets of the suite that are missing from data/."""

from __future__ import annotations

import json
import random
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from experiments.harness.checkout import ROOT

_COMMANDS = {
    "documentation": "scripts/get_documentation_text",
    "language_model": "pushreduce prepare-text data/documentation --vocabulary-size 1024 --output data/language_model",
    "fashion-mnist": "scripts/get_fashion_mnist.sh",
    "gettext_en_de": "scripts/get_gettext_corpus.sh",
    "short_en_de": "experiments/translation/algorithms/short_pairs.sh",
    "short_en_de/tokens.en-de": "pushreduce prepare-translation data/short_en_de --vocabulary-size 2000",
}
_MANUAL_BYTES, _MAX_PAGE_BYTES, _NUM_CHATS = 200_000, 4_000, 3000
_TIMEOUT_SECONDS = 3600


def _manual_pages() -> Iterator[Path]:
    """Yields random short pages of scikit-learn's documentation, until they have `_MANUAL_BYTES` together."""
    pages = sorted((ROOT / "data" / "documentation").glob("sklearn.*"))
    random.Random(0).shuffle(pages)
    num_bytes = 0
    for page in pages:
        if num_bytes < _MANUAL_BYTES and page.stat().st_size <= _MAX_PAGE_BYTES:
            num_bytes += page.stat().st_size
            yield page


def prepare() -> None:
    data = ROOT / "data"
    for name, command in _COMMANDS.items():
        if not (data / name).exists():
            subprocess.run(command.split(), cwd=ROOT, check=True, timeout=_TIMEOUT_SECONDS)
    chats, manual = data / "task_suite" / "chats.jsonl", data / "task_suite" / "manual"
    if chats.exists():  # It is written last.
        return
    manual.mkdir(parents=True, exist_ok=True)
    for page in _manual_pages():
        shutil.copy(page, manual)
    sides = [(data / "short_en_de" / f"train.{each}").read_text().split("\n") for each in ("en", "de")]
    pairs = random.Random(0).sample([pair for pair in zip(*sides, strict=True) if all(pair)], _NUM_CHATS)
    rows = [{"prompt": f"In German: {english}", "completion": german} for english, german in pairs]
    chats.write_text("".join(json.dumps(row) + "\n" for row in rows))
