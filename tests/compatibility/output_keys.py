"""Lists the keys in the files that a run has written."""

from __future__ import annotations

import json
from pathlib import Path

from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from tensorboard.plugins.hparams.metadata import parse_session_start_info_plugin_data


def output_keys(run: Path) -> dict[str, list[str]]:
    """Returns the sorted keys of each output."""
    keys: dict[str, set[str]] = {
        name: set(json.loads((run / name).read_text())) for name in ("summary.json", "environment.json")
    }
    for line in (run / "metrics.rank0.jsonl").read_text().splitlines():
        record = json.loads(line)
        keys.setdefault(f"record of kind {record['kind']}", set()).update(record)
    for path in (run / "tensorboard").iterdir():
        for value in (
            value for event in LegacyEventFileLoader(str(path)).Load() for value in event.summary.value
        ):
            keys.setdefault("TensorBoard tags", set()).add(value.tag)
            if value.tag == "_hparams_/session_start_info":
                session = parse_session_start_info_plugin_data(value.metadata.plugin_data.content)
                keys["TensorBoard hyperparameters"] = set(session.hparams)
    return {output: sorted(names) for output, names in keys.items()}
