"""One base class per family of algorithms. Each handles what its family shares: messages, draining and state.

WeightAveraging     all-reduces the weights (LASGD, Local SGD, synchronous EASGD)
Gossip              pushes weights to neighbours in rounds (SGP, D-PSGD)
NeighbourAveraging  is a `Gossip` that averages any tensors with the neighbours (for plug-ins)
GradientAveraging   all-reduces delayed or compressed gradients (Pipe-SGD, PowerSGD)
AsyncAlgorithm      updates remote vectors under a lock (AD-PSGD, P-Reduce, EASGD, parameter server)
"""
