# Trains LoRA adapters on a language model in 4 bits (QLoRA), which needs the least memory.
data:
  dataset: fine-tuning                 # Give the file or folder as --data-dir.
  model: HuggingFaceTB/SmolLM2-135M    # Any causal language model, by name or folder.
  batch_size_per_rank: 4               # The most sequences that a rank computes at once.
fine_tuning:
  lora_rank: 16
  load_in_4bit: true
  gradient_checkpointing: true
optimizer:
  optimizer: adamw
  global_batch_size: 4                 # The ranks divide it. With null, each takes batch_size_per_rank sequences.
  base_lr: 5.0e-4                      # For a global batch of 16 sequences. It scales with the batch.
  reference_batch_size: 16
  max_lr_scaling: 2.0                  # Without a global batch, more ranks raise the rate to at most twice base_lr.
  weight_decay: 0.0
  max_grad_norm: 1.0
  schedule: cosine
  min_lr_factor: 0.1
  warmup_steps: 10
training:
  autocast: auto                       # bfloat16, if all GPUs support it.
  epochs: 1.0
  min_steps: 200                       # Without one, each of many ranks gets a smaller batch to keep this many steps.
  adaptable: [global_batch_size, batch_size_per_rank]
  evaluate_every_epochs: 0.5
  checkpoint_every_epochs: null
  checkpoint_every_minutes: 30.0
