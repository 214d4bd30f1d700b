"""Lets the ranks of a host shard a model with FSDP2, while only gradients or weights pass between the hosts.

`sharded_models.py` and `shard_averager.py` average the shards' gradients. For the algorithms that exchange weights,
`mesh.py` connects the ranks of a host, `shards.py` copies between their shards and the host's whole model, and
`weights.py` lets an algorithm step on that model. Those modules are imported on demand, because FSDP is slow to import.
"""

from __future__ import annotations

import sys

from torch import nn


def is_sharded(model: nn.Module) -> bool:
    """Returns whether `fully_shard` has been applied to the model or to a part of it."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", None)
    return kind is not None and any(isinstance(module, kind) for module in model.modules())
