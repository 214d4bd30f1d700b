# Settings shared by all runs. runs.yaml holds the differences.
# A run has 750 steps of 4 x 4 x 128 tokens, which is a fifth of the text.
data:
  dataset: text
  data_dir: data/language_model
  model: gpt-nano
  batch_size_per_rank: 4
language:
  context_length: 128
optimizer:
  optimizer: adamw
  base_lr: 0.005
  reference_batch_size: 16
  adam_betas: [0.9, 0.95]
  weight_decay: 0.1
  decay_norms_and_biases: false
  max_grad_norm: 1.0
  schedule: cosine
  min_lr_factor: 0.1
  warmup_steps: 50
training:
  epochs: 0.2034
  evaluate_every_epochs: 0.0339
  checkpoint_every_epochs: 1.0
  keep_checkpoints: 1
