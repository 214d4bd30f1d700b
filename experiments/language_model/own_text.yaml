# A language model on text of your own, once `scripts/prepare_text` has made it ready: one pass over it.
data:
  dataset: text                 # in data/text, where scripts/prepare_text writes it; or --data-dir
  model: gpt-tiny               # for a laptop; larger: gpt-10m, gpt2
optimizer:
  optimizer: adamw
  adam_betas: [0.9, 0.95]
  base_lr: 1.0e-3               # of 64 sequences a step of all ranks, and in proportion of more
  reference_batch_size: 64
  weight_decay: 0.1
  max_grad_norm: 1.0
  schedule: cosine
  min_lr_factor: 0.1
  warmup_steps: 100
training:
  epochs: 1.0
  evaluate_every_epochs: 0.1
