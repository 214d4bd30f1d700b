# Shared by all runs of this experiment; runs.yaml has what differs. 20 steps of 4 x 32 tokens.
data:
  dataset: text
  data_dir: data/language_model_short
  model: gpt-10m
  batch_size_per_rank: 1
language:
  context_length: 32
optimizer:
  optimizer: adamw
  base_lr: 5.0e-4
  reference_batch_size: 4
  adam_betas: [0.9, 0.95]
  weight_decay: 0.1
  max_grad_norm: 1.0
  schedule: cosine
  min_lr_factor: 0.1
  warmup_steps: 2
training:
  autocast: bfloat16
  epochs: 0.000335
