"""What a command leaves in `.pushreduce/`: a folder with its states, and notes on how this host's part has ended."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path


class JobFolder:
    """The notes are empty files beside the folder. They only improve messages, so a read-only disk may lack them."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.left_note = path.with_suffix(".left")
        """It says that this host has left while others went on."""
        self.finished_note = path.with_suffix(".finished")
        """It says that this host has finished the job without a host that may still have a state."""

    @property
    def has_states(self) -> bool:
        return any(self.path.glob("[!.]*"))

    def add_note(self, note: Path) -> None:
        with suppress(OSError):
            note.parent.mkdir(exist_ok=True)
            note.touch()

    def remove_notes(self) -> None:
        for note in (self.left_note, self.finished_note):
            with suppress(OSError):
                note.unlink()

    def remove_states(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)  # Hosts may share it.
        with suppress(OSError):  # Other commands may have their folders there.
            self.path.parent.rmdir()
