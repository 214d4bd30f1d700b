# Trains a language model for one pass over text that `pushreduce prepare-text` has prepared.
data:
  dataset: text                 # Read from data/text, the default output of prepare-text, or from --data-dir.
  model: gpt-tiny               # Suits a laptop. gpt-10m and gpt2 are larger.
optimizer:
  optimizer: adamw
  adam_betas: [0.9, 0.95]
  base_lr: 1.0e-3               # For a global batch of 64 sequences. It scales with the batch.
  reference_batch_size: 64
  max_lr_scaling: 2.0           # More ranks raise the rate to at most twice base_lr.
  weight_decay: 0.1
  max_grad_norm: 1.0
  schedule: cosine
  min_lr_factor: 0.1
  warmup_steps: 100
training:
  epochs: 1.0
  min_steps: 1000               # If many ranks would take fewer steps, each gets a smaller batch.
  adaptable: [batch_size_per_rank]
  evaluate_every_epochs: 0.1
  checkpoint_every_epochs: null
  checkpoint_every_minutes: 30.0
