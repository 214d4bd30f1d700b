"""Trains a tiny BERT with the Trainer of Transformers."""

import torch
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    EarlyStoppingCallback,
    Trainer,
    TrainingArguments,
)

import pushreduce
from pushreduce.integrations.transformers import distribute

pushreduce.init()
arguments = TrainingArguments(
    "checkpoints",
    per_device_train_batch_size=8,
    max_steps=40,
    eval_strategy="steps",
    eval_steps=10,
    save_steps=10,
    learning_rate=1e-2,
    load_best_model_at_end=True,
    average_tokens_across_devices=False,
    use_cpu=not torch.cuda.is_available(),
)
config = BertConfig(
    vocab_size=50, hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16
)
model = BertForSequenceClassification(config)
words = torch.randint(50, (512, 6), generator=torch.Generator().manual_seed(0))
data = [{"input_ids": line, "labels": (line[0] > 24).long()} for line in words]
trainer = Trainer(
    model,
    arguments,
    train_dataset=data[128:],
    eval_dataset=data[:128],
    callbacks=[EarlyStoppingCallback(early_stopping_patience=2)],
)
distribute(trainer, algorithm="lasgd", staleness=2)
trainer.train()
