# Settings shared by all runs. runs.yaml holds the differences.
data:
  dataset: fashion-mnist
  model: cnn
  batch_size_per_rank: 32
optimizer:
  base_lr: 0.1
  weight_decay: 5.0e-4
  warmup_epochs: 0.5
training:
  epochs: 2.0
  checkpoint_every_epochs: 1.0
  keep_checkpoints: 1
