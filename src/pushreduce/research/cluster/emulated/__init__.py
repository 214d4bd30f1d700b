"""The work of `pushreduce emulate`, which builds hosts out of this machine's network namespaces.

These modules use only the standard library, so that they run under any interpreter that root has.
"""
