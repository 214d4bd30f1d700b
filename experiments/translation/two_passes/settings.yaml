# As ../algorithms, with as many steps of twice the tokens: two passes.
data:
  dataset: translation
  data_dir: data/short_en_de
  model: transformer-micro
  batch_size_per_rank: 512
translation:
  max_extra_tokens: 10
optimizer:
  optimizer: adam
  adam_betas: [0.9, 0.98]
  base_lr: 3.0e-3
  reference_batch_size: 2048
  weight_decay: 0.0
  schedule: cosine
  warmup_steps: 100
training:
  epochs: 2.0
  evaluate_every_epochs: 1.0
  checkpoint_every_epochs: 1.0
  keep_checkpoints: 1
