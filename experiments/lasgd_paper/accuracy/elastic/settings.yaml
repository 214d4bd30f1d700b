# The settings of ../longer/settings.yaml, with the schedule compressed into 9 epochs.
data:
  dataset: fashion-mnist
  model: mlp
optimizer:
  base_lr: 0.00625
  reference_batch_size: 16
  momentum: 0.9
  nesterov: true
  weight_decay: 1.0e-4
  schedule: step
  warmup_epochs: 0.5
  decay_epochs: [3.0, 6.0, 8.0]
  decay_factor: 0.1
training:
  epochs: 9.0
  checkpoint_every_epochs: 9.0
  keep_checkpoints: 1
