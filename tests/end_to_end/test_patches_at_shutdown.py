"""A real job leaves torch and Python as it has found them."""

from launch import launched, python, run_command

PROGRAM = """
import sys, torch, pushreduce
from pushreduce.communication.runtime.health import shutdown

model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.SyncBatchNorm(2))

def watched():
    nn = torch.nn
    hooks = len(nn.modules.module._global_module_registration_hooks)
    functions = sys.exit, nn.Module.load_state_dict, nn.utils.clip_grad_norm_, torch.distributed.init_process_group
    return [*functions, hooks, type(model[1])]

before = watched()
pushreduce.init()
pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters()), model, "pipesgd").finish()
assert all(old != new for old, new in zip(before, watched()))
shutdown.shut_down()
print(f"restored: {watched() == before}")
"""


def test_shutdown_undoes_the_patches(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    finished = run_command(launched(2, python("program.py")), cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert finished.output.count("restored: True") == 2, finished.output
