"""What the user's configuration of ssh says about the way to a host."""

from __future__ import annotations

from dataclasses import dataclass

_DEFAULT_CONNECT_SECONDS = 15


@dataclass(frozen=True)
class SshConfig:
    """The settings that ssh would use for one host."""

    values: dict[str, str]
    """The value of each setting, by its name in lower case."""

    @classmethod
    def parse(cls, listing: str) -> SshConfig:
        """Reads the output of `ssh -G`."""
        return cls(dict(line.split(" ", 1) for line in listing.splitlines() if " " in line))

    @property
    def has_proxy(self) -> bool:
        """Whether the way leads through a jump host or another command."""
        return "proxyjump" in self.values or "proxycommand" in self.values

    @property
    def connect_seconds(self) -> int:
        """The user's `ConnectTimeout`, or else a default that is much shorter than the system's."""
        given = self.values.get("connecttimeout", "")
        return int(given) if given.isdecimal() else _DEFAULT_CONNECT_SECONDS
