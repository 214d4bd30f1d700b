# The paper's optimizer and its whole schedule of 90 epochs.
# A node's batch of 16 stands for the paper's 256, so the learning rate per node is the paper's 0.1 divided by 16.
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
  warmup_epochs: 5.0
  decay_epochs: [30.0, 60.0, 80.0]
  decay_factor: 0.1
training:
  epochs: 90.0
  evaluate_every_epochs: 10.0
  checkpoint_every_epochs: 10.0
  keep_checkpoints: 1
