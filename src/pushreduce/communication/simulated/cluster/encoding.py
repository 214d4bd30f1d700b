"""The traffic and the time of a compressed average. `compression/cost_model.py` has each format's `Encoding`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from pushreduce.communication.simulated.cluster.model import ClusterModel

Codec = Literal["half_precision", "quantised", "rotated", "top_k"]


@dataclass(frozen=True)
class Encoding:
    """How values are sent. By default they are float32, in an ordinary all-reduce.

    Sizes in the methods' arguments are those before compression.
    """

    share: float = 1.0
    """The size of a message relative to float32."""
    codec: Codec | None = None
    """The kind of encoding in `Communicator.average_compressed_async`. It is None for float32 and low-rank factors."""

    def sent_bytes(self, num_bytes: float, num_ranks: int) -> float:
        """Returns the bytes that each rank sends in an average. With top-k, it sends its message to all others."""
        num_messages = num_ranks - 1 if self.codec == "top_k" else 2 * (num_ranks - 1) / num_ranks
        return num_messages * self.share * num_bytes

    def coding_seconds(self, model: ClusterModel, num_bytes: float, num_ranks: int) -> float:
        """Returns the time that a rank's background thread spends on encoding and decoding for one average."""
        if self.codec is None:
            return 0.0
        # The machine's figure has three parts: encoding, subtracting what was sent, and decoding the mean. A rank also
        # decodes what it sums, which is its part from each other rank, or their few values with top-k.
        summed = (num_ranks - 1) * (self.share if self.codec == "top_k" else 1 / num_ranks)
        seconds_per_byte: float = getattr(model.machine, f"{self.codec}_seconds_per_byte")
        return (1 + summed / 3) * seconds_per_byte * num_bytes

    def busy_seconds(self, model: ClusterModel, num_bytes: float, num_ranks: int) -> float:
        """Returns the time of an average with a codec, apart from its latencies. Coding and sending overlap."""
        sending = model.direct_seconds(self.sent_bytes(num_bytes, num_ranks), num_ranks)
        return max(sending, self.coding_seconds(model, num_bytes, num_ranks))

    def idle_seconds(self, model: ClusterModel, num_ranks: int) -> float:
        """Returns the latencies of an average with a codec. Those of concurrent averages overlap."""
        return model.direct_latency_seconds(1 if self.codec == "top_k" else 2, num_ranks)

    def average_seconds(self, model: ClusterModel, num_bytes: int, num_ranks: int) -> float:
        """Returns the time of an average on otherwise idle links, from the entry of the last rank."""
        if self.codec is None or num_ranks == 1:
            return model.average_seconds(round(self.share * num_bytes), num_ranks)
        return self.busy_seconds(model, num_bytes, num_ranks) + self.idle_seconds(model, num_ranks)


FLOAT32 = Encoding()
