"""The communication backend on torch.distributed, which needs no MPI, Horovod, compiler or ssh.

Tensors are averaged with gloo or NCCL. Everything else, including the mailbox, uses gloo's point-to-point messages. The
backend has process groups of its own, so torch's default group stays free for the user. It never unpickles anything.
"""
