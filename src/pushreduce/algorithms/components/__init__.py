"""Building blocks that several algorithms share, such as control counters, PushSum and averaging within a host.

Code moves here when a second algorithm needs it. It communicates only through `communication.interface`, and it imports
no particular algorithm.
"""
