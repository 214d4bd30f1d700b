"""The interface between algorithms and a cluster: `Communicator`, `Mailbox`, and arithmetic that all backends share.

Topologies and flat parameter buffers are defined here because algorithms, backends and oracles must agree on them. This
package does not use Horovod, MPI or a real clock.
"""
