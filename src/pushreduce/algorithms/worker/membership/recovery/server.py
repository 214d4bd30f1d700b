"""A member's service to recovering hosts: it sends them the model, and keeps rounds for them."""

from __future__ import annotations

from collections.abc import Iterable

from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD
from pushreduce.algorithms.worker.membership.recovery.transfers import RoundLog, Upload
from pushreduce.algorithms.worker.membership.roster import Roster
from pushreduce.algorithms.worker.membership.shared_model import SharedModel
from pushreduce.communication.interface.host_network import HostNetwork
from pushreduce.communication.interface.peer_messages import BadMessageError

_SHARE_OF_ROUNDS = 1 / 3
"""The share of a recovering host's link that the rounds may take. The rest is for the model."""


class RecoveryServer:
    """The sending side of recoveries. It runs in the background thread.

    Args:
        outage_seconds: how long a host that has fallen silent is expected back.
    """

    def __init__(
        self,
        network: HostNetwork,
        roster: Roster,
        rule: StreamingLocalSGD,
        model_bytes: int,
        outage_seconds: float,
    ) -> None:
        self._network = network
        self._roster = roster
        self._rule = rule
        self._outage_seconds = outage_seconds
        self.log = RoundLog(model_bytes)
        self._uploads: dict[tuple[str, str], Upload] = {}
        """The running uploads, by the name of the other host and the token of their mesh."""
        self._expected: dict[str, tuple[float, float]] = {}
        """The hosts that are expected back, each with a deadline and the length of a round at which it can catch up."""

    @property
    def expects_hosts(self) -> bool:
        return bool(self._expected)

    def joining(self) -> dict[str, str]:
        """Returns the labels of the hosts that fetch from this one, by name."""
        reachable = self._roster.reachable
        return {name: reachable[name].label for name, _ in self._uploads if name in reachable}

    def serve(self, model: SharedModel, buffers: bytes) -> int:
        """Advances the transfers, and returns the number of bytes that it has sent."""
        network = self._network
        roster = self._roster
        asked = roster.asked_for_model()
        for name, token in self._uploads.keys() - asked:
            self._uploads.pop((name, token)).mesh.close()
            roster.end_upload(token)
        num_bytes = 0
        for name, token in asked:
            if (name, token) not in self._uploads:
                mesh = network.connect(token, [network.name, name], is_for_model=True)
                starts = [fragment.elements.start for fragment in self._rule.fragments]
                self._uploads[name, token] = Upload(mesh, self.log, starts, network.clock)
                self.expect([name], 0.0)
            try:
                num_bytes += self._uploads[name, token].advance(model, buffers)
            except BadMessageError as error:
                roster.exclude(name, error)
        return num_bytes

    def expect(self, names: Iterable[str], round_seconds: float) -> None:
        until = self._network.clock.now() + self._outage_seconds
        self._expected |= dict.fromkeys(names, (until, round_seconds))

    def round_seconds(self, members: Iterable[str]) -> float:
        """Returns how long the rounds should last at least. Call it once per round."""
        network = self._network
        num_bytes = max(fragment.num_bytes for fragment in self._rule.fragments)
        for name, status in self._roster.reachable.items():
            if status.download is not None:
                self.expect([name], 0.0)
        for (name, _), upload in self._uploads.items():
            self.expect([name], num_bytes * upload.seconds_per_byte / _SHARE_OF_ROUNDS)
        now = network.clock.now()
        present = set(members)
        self._expected = {
            name: expected
            for name, expected in self._expected.items()
            if now < expected[0] and name not in present and not network.has_departed(name)
        }
        return max((seconds for _, seconds in self._expected.values()), default=0.0)
