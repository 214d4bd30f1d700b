"""Leads from the options that users know from Transformers' `Trainer` and from TRL to those of `pushreduce train`."""

from __future__ import annotations

_NAMES_BY_ADVICE = {
    "use --checkpoint-every-steps": "save-steps",
    "use --checkpoint-every-steps, --checkpoint-every-epochs or --checkpoint-every-minutes": "save-strategy",
    "use --keep-checkpoints": "save-total-limit",
    "use --evaluate-every-epochs, which may be a fraction": "eval-steps eval-strategy evaluation-strategy",
    "use --epochs": "num-train-epochs num-epochs",
    "use --batch-size-per-rank": "per-device-train-batch-size per-device-eval-batch-size micro-batch-size",
    "use --accumulation-steps": "gradient-accumulation-steps",
    "use --learning-rate": "lr",
    "use --schedule": "lr-scheduler-type lr-scheduler",
    "use --warmup-steps or --warmup-epochs": "warmup-ratio",
    "use --optimizer": "optim",
    "use --adam-betas": "adam-beta1 adam-beta2",
    "use --label-smoothing": "label-smoothing-factor",
    "use --autocast bfloat16": "bf16",
    "use --autocast float16": "fp16",
    "use --dtype": "torch-dtype",
    "use --compile": "torch-compile",
    "use --device cpu": "use-cpu no-cuda",
    "use --run-dir": "output-dir logging-dir run-name",
    "use --resume with --run-dir": "resume-from-checkpoint",
    "use --model": "model-name-or-path model-name base-model",
    "use --data-dir": "dataset-name train-file data-files data-path",
    "use --data-dir OWNER/NAME:SUBSET": "dataset-config dataset-config-name",
    "use --data-dir OWNER/NAME@SPLIT": "dataset-train-split",
    "use --validation-data": "validation-file eval-dataset dataset-test-split",
    "use --text-column": "dataset-text-field",
    "use --sequence-length": "max-length max-seq-length block-size cutoff-len",
    "use --chat-template": "chat-template-path",
    "use --lora-rank": "lora-r use-peft",
    "use --num-loader-workers": "dataloader-num-workers",
    "use --fsdp": "deepspeed",
    "remove it, because only the responses of chats are ever learnt": "assistant-only-loss completion-only-loss",
    "remove it, because every run writes all its steps for TensorBoard": "logging-steps logging-strategy report-to",
    "remove it, because every run trains and evaluates": "do-train do-eval",
}

ADVICE = {f"--{name}": advice for advice, names in _NAMES_BY_ADVICE.items() for name in names.split()}
