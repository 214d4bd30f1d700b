"""The strategy of a Lightning script that expects to find its checkpoints on its own disk."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from pushreduce.integrations.lightning import PushReduceStrategy


class EveryHostSaves(PushReduceStrategy):
    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Lightning gives all ranks the paths of rank 0, whose working directory another host may lack."""
        value, folder = super().broadcast([obj, os.getcwd()], src)
        if isinstance(value, str) and f"{value}/".startswith(f"{folder}/"):
            return os.getcwd() + value.removeprefix(folder)
        return value

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        if self.local_rank == 0 and not self._rendezvous.others_ended:
            self.checkpoint_io.save_checkpoint(checkpoint, filepath, storage_options=storage_options)

    def remove_checkpoint(self, filepath: Any) -> None:
        if self.local_rank == 0:
            with suppress(FileNotFoundError):  # Hosts may share a disk.
                self.checkpoint_io.remove_checkpoint(filepath)
