# Settings shared by all runs. runs.yaml holds the differences.
# The learning rate is half the perceptron's, because LeNet-5 has no normalisation layers.
data:
  dataset: fashion-mnist
  model: lenet
  batch_size_per_rank: 16
optimizer:
  base_lr: 0.003125
  reference_batch_size: 16
  momentum: 0.9
  nesterov: true
  weight_decay: 1.0e-4
  schedule: step
  warmup_epochs: 0.5
  decay_epochs: [2.0, 2.7]
  decay_factor: 0.1
training:
  epochs: 3.0
  checkpoint_every_epochs: 3.0
  keep_checkpoints: 1
