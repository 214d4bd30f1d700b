# Translates software messages from English to German. It trains in ten minutes on two ranks with one core each.
data:
  dataset: translation
  data_dir: data/gettext_en_de
  model: transformer-tiny
  batch_size_per_rank: 512  # Many ranks may change this and the epochs, unless you remove them from `adaptable` below.
  dropout: 0.0  # No pair is seen often enough to be memorised.
translation:
  max_extra_tokens: 20
optimizer:
  optimizer: adam
  adam_betas: [0.9, 0.98]
  base_lr: 3.0e-3
  reference_batch_size: 1024
  max_lr_scaling: 1.0  # More ranks do not raise the rate above base_lr.
  weight_decay: 0.0
  schedule: cosine
  warmup_steps: 300
training:
  epochs: 1.0
  min_steps: 1000  # If many ranks would take fewer steps, each gets a smaller batch, and the run gets longer.
  adaptable: [batch_size_per_rank, epochs, evaluate_every_epochs]
  evaluate_every_epochs: 0.5
  checkpoint_every_epochs: null
  checkpoint_every_minutes: 5.0
