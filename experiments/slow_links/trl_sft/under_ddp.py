"""Runs the script of `trl sft` as one rank of DDP, with the hook that sends least. It takes that script's options."""

from __future__ import annotations

import runpy
from typing import Any

from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel


def main() -> None:
    initialise = DistributedDataParallel.__init__

    # Trainer offers neither a hook nor a way to leave out the broadcast of the frozen weights.
    def with_hook(self: DistributedDataParallel, *arguments: Any, **keywords: Any) -> None:
        # The hook deadlocks on gloo if there are several buckets.
        initialise(self, *arguments, **keywords | {"init_sync": False, "bucket_cap_mb": 100})
        state = PowerSGDState(None, 1, start_powerSGD_iter=2, batch_tensors_with_same_shape=True)
        self.register_comm_hook(state, powerSGD_hook)

    DistributedDataParallel.__init__ = with_hook
    runpy.run_module("trl.scripts.sft", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
