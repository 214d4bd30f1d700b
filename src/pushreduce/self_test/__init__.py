"""The work of `pushreduce self-test`, which checks every algorithm, `run` and the features on the device at hand."""
