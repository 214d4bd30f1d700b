# Settings shared by all runs. runs.yaml holds the differences.
# The learning rate is that of lasgd_paper/accuracy, with the schedule compressed into 3 epochs.
data:
  dataset: fashion-mnist
  model: mlp
  batch_size_per_rank: 16
optimizer:
  base_lr: 0.00625
  reference_batch_size: 16
  momentum: 0.9
  nesterov: true
  weight_decay: 1.0e-4
  schedule: step
  warmup_epochs: 0.2
  decay_epochs: [1.0, 2.0, 2.7]
  decay_factor: 0.1
training:
  epochs: 3.0
  checkpoint_every_epochs: 3.0
  keep_checkpoints: 1
