"""Lets Accelerate take FSDP2 on CPUs, which it otherwise does only on accelerators. Put this folder on PYTHONPATH."""

import sys

from pushreduce import patches


def allow_fsdp():
    module = sys.modules["accelerate.state"]
    construct = module.AcceleratorState.__init__

    def construct_with_fsdp(state, *arguments, fsdp_plugin=None, **keywords):
        construct(state, *arguments, fsdp_plugin=fsdp_plugin, **keywords)
        if fsdp_plugin is not None:
            state.fsdp_plugin = fsdp_plugin
            state.distributed_type = module.DistributedType.FSDP
            module.PartialState._shared_state["distributed_type"] = state.distributed_type

    module.AcceleratorState.__init__ = construct_with_fsdp


patches.after_import("accelerate.state", allow_fsdp)
