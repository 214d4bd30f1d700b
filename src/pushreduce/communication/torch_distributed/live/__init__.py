"""The `HostNetwork` of real hosts, on torch's `TCPStore` and gloo groups.

Neither can cancel a call to a host that has fallen silent, so they live in a child process (`process.py`). Training
never waits for it, and it ends with its parent. `network.py` is the parent's side, and `addresses.py` reads the list.
"""
