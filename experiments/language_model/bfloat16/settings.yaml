# Settings shared by all runs. runs.yaml holds the differences. A run has 200 steps of 4 x 2 x 64 tokens.
data:
  dataset: text
  data_dir: data/language_model_bfloat16
  model: gpt-10m
  batch_size_per_rank: 2
language:
  context_length: 64
optimizer:
  optimizer: adamw
  base_lr: 6.0e-4
  reference_batch_size: 8
  adam_betas: [0.9, 0.95]
  weight_decay: 0.1
  max_grad_norm: 1.0
  schedule: cosine
  min_lr_factor: 0.1
  warmup_steps: 20
training:
  autocast: bfloat16
  epochs: 0.0134
  evaluate_every_epochs: 0.0067
  keep_checkpoints: 1
