# Section 5.2 of the LASGD paper: ResNet-50 on ImageNet-1k as in Goyal et al. (2017), but with 64 images per GPU.
# The paper's SGP, in the form of its authors' code, is:
#   --algorithm sgp --worker host --tau 1 --send-ahead --graph alternating-exponential --weight-decay 5e-5
data:
  dataset: imagefolder
  data_dir: /data/imagenet             # Holds train/CLASS/*.JPEG and val/CLASS/*.JPEG on every host.
  model: resnet50
  batch_size_per_rank: 64
  num_loader_workers: 8                # A p3.8xlarge has 32 vCPUs for 4 GPUs.
optimizer:
  optimizer: sgd
  base_lr: 0.1                         # For one host's batch of 256. It scales with the number of hosts.
  reference_batch_size: 256
  momentum: 0.9
  nesterov: true
  weight_decay: 1.0e-4
  decay_norms_and_biases: false
  schedule: step
  warmup_epochs: 5.0
  decay_epochs: [30.0, 60.0, 80.0]
  decay_factor: 0.1
training:
  epochs: 90.0
  checkpoint_every_epochs: null
  checkpoint_every_minutes: 30.0
  device: cuda
lasgd:
  gradient_point: 1.0           # The paper's update rule. The default for many workers is 0.65.
