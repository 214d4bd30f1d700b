"""The work of `pushreduce self-test`, which checks every algorithm against its oracle on the device at hand."""
