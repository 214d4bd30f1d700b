"""The torch.distributed backend: its speed beside Horovod, and elastic training under torchrun."""
