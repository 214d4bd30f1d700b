import torch
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard

import pushreduce

pushreduce.init(worker="host")
if torch.cuda.is_available():
    torch.cuda.set_device(pushreduce.local_rank())
mesh = pushreduce.host_mesh()

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
for module in (model[0], model[2], model):
    fully_shard(module, mesh=mesh)
optimizer = pushreduce.DistributedOptimizer(torch.optim.AdamW(model.parameters()), model, "auto")

loader = optimizer.prepare(torch.utils.data.DataLoader(torch.randn(1280, 64), batch_size=64))
for batch in loader:
    inputs = batch.to(mesh.device_type)
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(inputs), inputs[:, :10].argmax(1)).backward()
    optimizer.step()

with optimizer.consensus():
    options = StateDictOptions(full_state_dict=True, cpu_offload=True)
    weights = get_model_state_dict(model, options=options)  # All ranks call this.
    if pushreduce.rank() == 0:
        torch.save(weights, "model.pt")
