"""One LoRA job of TRL on one emulated host and on two, with `auto` and with DDP."""
