"""Without `--ddp` too, hosts that train with different weights under one name are refused."""

import pytest
import torch
from test_run import finish, hosts  # noqa: F401

SCRIPT = """
import sys, torch, pushreduce
model, teacher = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
step = pushreduce.DividedStep(model, optimizer)
loader = torch.utils.data.DataLoader(torch.ones(16, 2), batch_size=8)
for epoch in range(int(sys.argv[1])):
    for batch in loader:
        optimizer.zero_grad()
        step.backward(batch, lambda rows: (model(rows) - teacher(rows).detach()).square().mean())
        optimizer.step()
    if epoch == 1:
        teacher.load_state_dict(torch.load("teacher.pt"))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seeds", "epochs", "is_refused"), [((0, 1), 10**6, True), ((0, 0), 4, False), ((0, 1), 2, False)]
)
def test_a_teacher_is_compared_if_a_step_follows_its_loading(hosts, seeds, epochs, is_refused):  # noqa: F811
    for host, seed in enumerate(seeds):
        (hosts.disk(host) / "script.py").write_text(SCRIPT)
        torch.manual_seed(seed)
        torch.save(torch.nn.Linear(2, 2).state_dict(), hosts.disk(host) / "teacher.pt")
    for output in finish(hosts.start_both("script.py", str(epochs)), 2 if is_refused else 0):
        assert ("different weights under the name teacher.pt" in output) == is_refused, output
