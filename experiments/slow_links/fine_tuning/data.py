"""The model, the chat template and the chats that these experiments share."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path

import trl
from huggingface_hub import snapshot_download

from experiments.slow_links.task_suite.data import manual_pages

TEMPLATE = Path(trl.__file__).parent / "chat_templates" / "qwen2_5_training.jinja"
"""It is ChatML with marked responses, whose special tokens SmolLM2 has."""


def model_folder() -> str:
    """Returns the model as a folder, because emulated hosts cannot reach the Hub."""
    return snapshot_download(
        "HuggingFaceTB/SmolLM2-135M", allow_patterns=["*.safetensors", "*.json", "merges.txt"]
    )


def chats(words_per_message: int) -> Iterator[dict[str, list[dict[str, str]]]]:
    """Yields endless chats of two turns, in which each response continues a part of scikit-learn's documentation."""
    words = [word for page in manual_pages(10**6) for word in page.read_text().split()]
    size = words_per_message
    for number, first in enumerate(cycle(range(0, len(words) - 4 * size, 4 * size))):
        parts = [" ".join(words[first + each * size :][:size]) for each in range(4)]
        parts[0] = f"Continue text {number}: {parts[0]}"
        roles = ["user", "assistant"] * 2
        yield {"messages": [{"role": role, "content": part} for role, part in zip(roles, parts, strict=True)]}


def save(path: Path, rows: Iterator[object]) -> Path:
    with path.open("w") as file:
        file.writelines(json.dumps(row) + "\n" for row in rows)
    return path
