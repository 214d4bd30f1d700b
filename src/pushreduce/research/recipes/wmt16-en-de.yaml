# The big Transformer on WMT'16 English-German, with 25,000 target tokens per step on 8 GPUs.
# For SGP as in its authors' code, add --graph alternating-exponential, and for overlap --tau 1 --send-ahead.
data:
  dataset: translation
  data_dir: data/wmt16_en_de
  model: transformer-big
  batch_size_per_rank: 3125
  label_smoothing: 0.1
translation:
  validation_set: newstest2013
optimizer:
  optimizer: adam
  adam_betas: [0.9, 0.98]
  base_lr: 5.0e-4
  reference_batch_size: 25000
  weight_decay: 0.0
  schedule: inverse-sqrt
  warmup_steps: 4000
training:
  epochs: 20.0
  checkpoint_every_epochs: null
  checkpoint_every_minutes: 30.0
  autocast: bfloat16
