"""FSDP2's hybrid sharding on two emulated hosts, under `run --ddp` and under torchrun."""
