"""The link among the ranks of one host, for the stages of averages: NCCL between GPUs, and otherwise gloo.

Both stay on loopback. NCCL matches calls by their order, whereas the stages of several averages become ready in any
order. The host's first rank therefore gives each stage a turn once all ranks have reached it.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.communication.interface.stages import Stage
from pushreduce.communication.runtime.devices import nccl
from pushreduce.communication.runtime.devices.host_memory import LOOPBACK, nccl_among, serve_store
from pushreduce.communication.runtime.devices.nccl_stages import transfer_by_nccl
from pushreduce.communication.runtime.stage_threads import transfer_by_gloo
from pushreduce.communication.runtime.waiting import FOREVER


class HostLink:
    """One rank's end of that link. The constructor is collective among the host's ranks.

    Args:
        ranks: the host's ranks, as the stages number them.
        allgather: gathers a small object from those ranks.
    """

    def __init__(self, ranks: Sequence[int], rank: int, allgather: Callable[[Any], list[Any]]) -> None:
        self._ranks = tuple(ranks)
        self._place = ranks.index(rank)
        server = serve_store(LOOPBACK) if self._place == 0 else None
        port = allgather(server and server.port)[0]
        self._store = server or dist.TCPStore(LOOPBACK, port, is_master=False)
        options = torch_private.gloo_options(LOOPBACK, dist.constants.default_pg_timeout)
        self.gloo: Any = dist.ProcessGroupGloo(
            dist.PrefixStore("gloo", self._store), self._place, len(ranks), options
        )
        torch_private.set_timeout(self.gloo, FOREVER)
        self._by_gloo = partial(transfer_by_gloo, self.gloo, self._ranks, FOREVER)
        self._nccl: Any = None
        self._has_tried_nccl = False
        self._turns = itertools.count()
        self._next_turn = 0
        self._turn_has_ended = threading.Condition()

    def transfer(self, device: torch.device, name: str, stage: Stage) -> None:
        """Sends and receives a stage that all ranks of the host have, on the current stream. It blocks.

        Args:
            device: this rank's GPU if all those ranks have their tensors on one, and otherwise the CPU.
        """
        if device.type != "cuda" or not self._has_queued_on_nccl(device, name, stage):
            self._by_gloo(name, stage)

    def close(self) -> None:
        """Releases NCCL's resources. All ranks must have completed their averages."""
        if self._nccl is not None:
            self._nccl.abort()

    def _has_queued_on_nccl(self, device: torch.device, name: str, stage: Stage) -> bool:
        turn, is_left_to_script = self._agree_on_turn(f"{name} {stage.label}")
        with self._turn_has_ended:
            self._turn_has_ended.wait_for(lambda: self._next_turn == turn)
            try:
                if is_left_to_script or self._nccl_on(device) is None:
                    return False
                transfer_by_nccl(self._nccl, self._ranks, stage)
                return True
            finally:
                self._next_turn += 1
                self._turn_has_ended.notify_all()

    def _nccl_on(self, device: torch.device) -> Any:
        """Returns the host's NCCL backend, or None if that does not work. The first call is collective."""
        if not self._has_tried_nccl:
            self._has_tried_nccl = True
            probe, create = nccl_among(self._place, len(self._ranks), self._store, device)
            self._nccl = probe.open(create)
        return self._nccl

    def _agree_on_turn(self, name: str) -> list[int]:
        """Waits for all ranks. Returns the turn, and whether any rank's script has NCCL, which rules out ours."""
        first, *others = self._ranks
        has_own = nccl.is_left_to_script or bool(nccl.sizes_of_scripts_groups())
        answer = torch.tensor([0, has_own], dtype=torch.int64, device="cpu")
        if self._place > 0:
            self._by_gloo(name, Stage("turn", self._ranks, {first: answer.clone()}, {first: answer}))
            return answer.tolist()
        votes = answer.new_empty(len(others), 2)
        self._by_gloo(name, Stage("turn", self._ranks, {}, dict(zip(others, votes, strict=True))))
        agreed = [next(self._turns), has_own or bool(votes.any())]
        self._by_gloo(name, Stage("turn", self._ranks, dict.fromkeys(others, answer.new_tensor(agreed)), {}))
        return agreed
