"""What a command of `pushreduce run` leaves in `.pushreduce/`: the training states from which it resumes, and notes."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


class JobFolder:
    """The folder with a command's saved states, and the notes beside it.

    A note is an empty file that tells the command's next start how the last one has ended. The job works without notes,
    so a failure to write one, as on a read-only disk, is ignored.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.left_note = path.with_suffix(".left")
        """The note that this host has left the job while others went on."""
        self.finished_note = path.with_suffix(".finished")
        """The note that this host has finished the job in the absence of a host that may still have a state."""

    @property
    def has_states(self) -> bool:
        """Whether the folder holds anything but hidden files."""
        return any(self.path.glob("[!.]*"))

    def add_note(self, note: Path) -> None:
        """Creates `note`, which is `left_note` or `finished_note`."""
        with suppress(OSError):
            note.parent.mkdir(exist_ok=True)
            note.touch()

    def remove_notes(self) -> None:
        for note in (self.left_note, self.finished_note):
            with suppress(OSError):
                note.unlink()

    def remove_states(self, names: Iterable[str]) -> None:
        """Deletes the named states and any half-written ones, and then the folder and `.pushreduce/` if they are empty.

        Any other state belongs to a job that was stopped and then edited, and may be the only copy of its training.
        """
        for path in (*(self.path / name for name in names), *self.path.glob(".*")):
            with suppress(OSError):  # A host that shares the folder may be deleting it too.
                path.unlink()
        for folder in (self.path, self.path.parent):
            with suppress(OSError):  # It may hold the states of other jobs.
                folder.rmdir()
