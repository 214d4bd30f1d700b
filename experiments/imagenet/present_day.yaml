# ResNet-50 on ImageNet-1k, based on torchvision's 2021 recipe. This is not the LASGD paper's recipe.
data:
  dataset: imagefolder
  data_dir: /data/imagenet
  model: resnet50
  batch_size_per_rank: 64
  num_loader_workers: 8
  label_smoothing: 0.1
images:
  mixup_alpha: 0.2
  cutmix_alpha: 1.0
optimizer:
  optimizer: sgd
  base_lr: 0.5                         # This and the following values assume a global batch of 1024.
  reference_batch_size: 1024
  momentum: 0.9
  nesterov: false
  weight_decay: 2.0e-5
  decay_norms_and_biases: false
  ema_decay: 0.999966                  # Averages over the last 4 % of the run (23 epochs). Rescale it if you change --epochs.
  schedule: cosine
  warmup_epochs: 5.0
training:
  epochs: 600.0
  checkpoint_every_epochs: 5.0
  device: cuda
