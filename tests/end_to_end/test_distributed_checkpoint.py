"""The calls of torch.distributed.checkpoint that need a real process group."""

import pytest
from launch import launched, python, run_command

PROGRAM = """
import copy, torch, pushreduce
pushreduce.init()
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import format_utils, state_dict as helpers

def start():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    plain = torch.optim.Adam(model.parameters())
    return model, pushreduce.DistributedOptimizer(plain, model, "localsgd", outer="nesterov", local_steps=2)

def train(model, optimizer):
    torch.manual_seed(pushreduce.rank())
    for inputs in torch.randn(5, 3, 4):
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    optimizer.finish()
    return model.weight.tolist()

train(*(first := start()))
dcp.async_save({"optimizer": helpers.get_optimizer_state_dict(*first)}, checkpoint_id="saved").result()
expected = start()
expected[1].load_state_dict(pushreduce.broadcast_object(copy.deepcopy(first[1].consensus_state_dict())))
state = {}
if pushreduce.rank() == 0:
    format_utils.dcp_to_torch_save("saved", "saved.pt")
    state = torch.load("saved.pt")["optimizer"]
options = helpers.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
helpers.set_optimizer_state_dict(*(resumed := start()), state, options=options)
print(f"equal: {train(*resumed) == train(*expected)}")
"""


@pytest.mark.slow
def test_rank_0_converts_and_broadcasts_an_asynchronous_checkpoint(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    finished = run_command(launched(2, python("program.py")), cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert finished.output.count("equal: True") == 2, finished.output
