"""What an algorithm may ask of a cluster: Communicator, Mailbox, and the arithmetic that both sides share.

Graphs and flat parameter buffers are here, since pages, clusters and oracles must mean the same by them. Nothing that
starts, sends or waits: no Horovod, no MPI, no clock.
"""
