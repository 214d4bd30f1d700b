"""Tests DDP's arguments and methods on the passive wrapper, and Lightning's unfreezing, on two real ranks."""

import pytest
from launch import launched, python, run_command

WRAPPER = """
import pytest, torch, pushreduce
from torch import nn
from torch.nn.parallel.distributed import DistributedDataParallel as DDP, _MixedPrecision

pushreduce.init()
rank = pushreduce.rank()

def build():
    model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4), nn.Linear(4, 1))
    model.register_buffer("count", torch.zeros(1))
    DDP._set_params_and_buffers_to_ignore_for_model(model, ["2.weight", "2.bias"])
    return model, pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters()), model, "allreduce")

def backward(module):
    module(torch.full((4,), rank + 1.0)).backward()

def is_same(tensor):
    return torch.equal(pushreduce.mean(tensor.detach()), tensor)

def compiled(module):
    return torch.compile(module, backend="eager")

def delayed(model):
    weight = model[1].weight
    return DDP(model, delay_all_reduce_named_params=[("1.weight", weight)], param_to_hook_all_reduce=weight)

def tuned(model):
    return DDP(model, static_graph=True, bucket_cap_mb=1, gradient_as_bucket_view=True, init_sync=False)

for wrap in (DDP, delayed, tuned, compiled, lambda each: DDP(compiled(each)), lambda each: compiled(DDP(each))):
    model, optimizer = build()
    module = wrap(model)
    for number in range(3):
        module.require_backward_grad_sync = number == 2
        backward(module)
        assert is_same(model[1].weight.grad) == (number == 2) and not is_same(model[2].weight.grad)
    optimizer.step()
    assert optimizer.algorithm.stats.bytes_sent == 80
    optimizer.finish()

model, optimizer = build()
model.requires_grad_()
module = DDP(model, broadcast_buffers=False)
with module.join():
    for _ in range(1 + 2 * rank):
        model.count += 1 + rank
        optimizer.zero_grad()
        backward(module)
        optimizer.step()
assert is_same(model[0].weight.clone()) and model.count == (1, 6)[rank]
assert not module.will_sync_module_buffers()
module._sync_buffers()
assert model.count == 1
hooks = "register_comm_hook", "_register_builtin_comm_hook", "_register_buffer_comm_hook", "_register_fused_optim"
for name in hooks:
    with pytest.raises(ValueError, match="DistributedOptimizer"):
        getattr(module, name)(None, None)
with pytest.raises(ValueError, match="autocast"):
    DDP(model, mixed_precision=_MixedPrecision(torch.bfloat16))
"""

SUBGROUP = """
import pytest, torch, pushreduce

torch.distributed.init_process_group("gloo")
own, _ = torch.distributed.new_subgroups(1)
pushreduce.init()
model = torch.nn.Linear(1, 1)
pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters()), model).finish()
with pytest.raises(ValueError, match="only some of the ranks"):
    torch.nn.parallel.DistributedDataParallel(model, process_group=own)
"""

LIGHTNING = """
import lightning as L, torch, pushreduce
from torch import nn
from pushreduce.integrations.lightning import PushReduceStrategy

DATA = torch.randn(32, 8, generator=torch.Generator().manual_seed(0))

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.backbone, self.head = nn.Linear(8, 8), nn.Sequential(*(nn.Linear(8, 8) for _ in range(3)))

    def training_step(self, batch):
        return (self.head(self.backbone(batch)) - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.head.parameters(), 0.5, momentum=0.5)

def fit(epochs, resumed=None, **settings):
    trainer = L.Trainer(
        accelerator="cpu", max_epochs=epochs, logger=False, enable_checkpointing=False, gradient_clip_val=0.1,
        callbacks=[L.pytorch.callbacks.BackboneFinetuning(1)], enable_progress_bar=False,
        strategy=PushReduceStrategy(**settings) if settings else L.pytorch.strategies.SingleDeviceStrategy(),
        use_distributed_sampler=False,
    )
    batches = [each[pushreduce.rank()::2] if settings else each for each in DATA.split(8)]
    trainer.fit(model := Model(), torch.utils.data.DataLoader(batches, None), ckpt_path=resumed)
    if settings:
        trainer.save_checkpoint("last.ckpt")
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    assert not torch.equal(model.backbone.weight, Model().backbone.weight)
    return weights

alone = fit(3)
torch.testing.assert_close(fit(3, algorithm="allreduce"), alone)
isoloco = dict(algorithm="localsgd", outer="isoloco", num_fragments=3, local_steps=3, compression="4bit:hadamard")
for settings in (isoloco, dict(algorithm="pipesgd"), dict(algorithm="auto")):
    for weights in (fit(3, **settings), fit(4, "last.ckpt", **settings)):
        assert torch.equal(pushreduce.mean(weights), weights)
"""


@pytest.mark.slow
@pytest.mark.parametrize("program", [WRAPPER, SUBGROUP, LIGHTNING], ids=["wrapper", "subgroup", "lightning"])
def test_the_program_passes_its_own_checks(tmp_path, program):
    (tmp_path / "program.py").write_text(program)
    finished = run_command(launched(2, python("program.py"), "torchrun"), cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
