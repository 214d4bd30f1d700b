"""Creates training arguments and accelerators on a host with eight mock GPUs, before and after `init()`."""

from unittest import mock

import pytest
import torch
import transformers
from accelerate import Accelerator
from accelerate.state import AcceleratorState

import pushreduce
from pushreduce.communication.interface.errors import UsageError
from pushreduce.integrations.accelerate import check_accelerator
from pushreduce.integrations.transformers import TrainingArguments, distribute
from pushreduce.optimizer import process

selected = []
torch.cuda.device_count, torch.cuda.is_available = lambda: 8, lambda: True
torch.cuda.get_arch_list = list
torch.cuda.set_device = lambda device: selected.append(torch.device(device).index)
torch.cuda.current_device = lambda: selected[-1] if selected else 0
torch.accelerator.current_accelerator = lambda check_available=False: torch.device("cuda")
OPTIONS = {"output_dir": "unused", "per_device_train_batch_size": 8, "report_to": []}


class Model(torch.nn.Linear):
    def to(self, device):
        self.moved_to = device
        return self


def trainer_with(arguments):
    return transformers.Trainer(Model(1, 1), arguments)


def check_one_gpu(arguments):
    trainer = trainer_with(arguments)
    distribute(trainer)
    assert (arguments.n_gpu, arguments.train_batch_size) == (1, 8)
    assert arguments.device == trainer.accelerator.device == trainer.model.moved_to == own
    assert set(selected) == {own.index}, "no other GPU gets a context"
    assert not isinstance(trainer._wrap_model(trainer.model), torch.nn.DataParallel)


with pytest.raises(RuntimeError, match=r"call pushreduce.init\(\) first"):
    TrainingArguments(**OPTIONS)
early = transformers.TrainingArguments(**OPTIONS)
assert early.train_batch_size == 64
early_trainer = trainer_with(early)
pushreduce.init()
own = torch.device("cuda", pushreduce.local_rank())
with pytest.raises(UsageError, match=r"sees 1 of 2 ranks.*call pushreduce.init\(\) first"):
    distribute(early_trainer)

for kind in (TrainingArguments, transformers.TrainingArguments):
    selected.clear()
    check_one_gpu(kind(**OPTIONS))

# Accelerate now sees all ranks, but the early arguments still count eight GPUs.
with pytest.raises(UsageError, match="would use 8 GPUs with DataParallel"):
    distribute(trainer_with(early))
with mock.patch.object(process, "size", return_value=1):  # A single rank takes no other rank's GPU.
    distribute(trainer_with(early))

AcceleratorState._reset_state(reset_partial_state=True)
accelerator = Accelerator()
check_accelerator(accelerator, 2)
assert accelerator.device == own

selected[:] = [own.index + 4]  # The script has chosen its GPU itself.
assert TrainingArguments(**OPTIONS).device.index == own.index + 4
assert TrainingArguments(**OPTIONS, use_cpu=True).device.type == "cpu"

torch.cuda.is_available = lambda: False  # The driver is too old.
arguments = TrainingArguments(**OPTIONS)
assert (arguments.device.type, arguments.n_gpu, arguments.train_batch_size) == ("cpu", 0, 8)
with pytest.raises(UsageError, match="the NVIDIA driver is too old"):
    distribute(trainer_with(transformers.TrainingArguments(**OPTIONS)))
print("all checks passed")
