import torch
from transformers import BertConfig, BertForSequenceClassification, EarlyStoppingCallback, Trainer

import pushreduce
from pushreduce.integrations.transformers import PushReduceCallback, TrainingArguments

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
)
config = BertConfig(
    vocab_size=50, hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16
)
model = BertForSequenceClassification(config).to(arguments.device)
words = torch.randint(50, (512, 6), generator=torch.Generator().manual_seed(0))
data = [{"input_ids": line, "labels": (line[0] > 24).long()} for line in words]
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
optimizer = pushreduce.DistributedOptimizer(optimizer, model, algorithm="lasgd", tau_max=2)
trainer = Trainer(
    model,
    arguments,
    train_dataset=data[128 + pushreduce.rank() :: pushreduce.size()],
    eval_dataset=data[pushreduce.rank() : 128 : pushreduce.size()],
    optimizers=(optimizer, None),
    callbacks=[PushReduceCallback(), EarlyStoppingCallback(early_stopping_patience=2)],
)
trainer.train()
