# The job of `train` in ../divided.py.
optimizer:
  optimizer: adamw
  learning_rate: 0.004
  global_batch_size: 32
training:
  max_steps: 300
emulation:
  emulated_step_seconds: 2.0
