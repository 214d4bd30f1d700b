# Settings shared by all runs. runs.yaml holds the differences.
# A run is one pass over 1.6 million tokens, with a global batch of 1024 tokens.
data:
  dataset: translation
  data_dir: data/short_en_de
  model: transformer-micro
  batch_size_per_rank: 256
translation:
  max_extra_tokens: 10
optimizer:
  optimizer: adam
  adam_betas: [0.9, 0.98]
  base_lr: 3.0e-3
  reference_batch_size: 1024
  weight_decay: 0.0
  schedule: cosine
  warmup_steps: 100
training:
  epochs: 1.0
  evaluate_every_epochs: 0.25
  checkpoint_every_epochs: 0.5
  keep_checkpoints: 1
