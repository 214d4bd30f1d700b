"""Under `--ddp`, as elsewhere, hosts may differ in their paths. Anything else needs an option, or is refused."""

import pytest
from test_run import EXACT, finish, hosts  # noqa: F401

SCRIPT = """
import tomllib, torch, layers, paths
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(layers.Layer(2, 2))
with open("job.toml", "rb") as file:
    optimizer = torch.optim.SGD(model.parameters(), tomllib.load(file)["rate"])
model(torch.ones(2, 2)).sum().backward()
optimizer.step()
"""
LAYERS = """
import torch
class Layer(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x).{}()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("activation", "rate", "options", "exit_code", "words"),
    [
        ("relu", 0.1, [], 0, "the same model as DDP's"),
        ("relu", 0.2, [], 2, "the configuration file job.toml differs"),
        ("relu", 0.2, ["--allow-differences"], 0, "except that the hosts may differ"),
        ("tanh", 0.1, [], 2, "the code in the module layers differs"),
        ("tanh", 0.1, ["--allow-differences"], 2, "the model's code in layers differs"),
    ],
)
def test_hosts_may_differ_only_in_their_paths(hosts, activation, rate, options, exit_code, words):  # noqa: F811
    for host, (name, own_rate) in enumerate([("relu", 0.1), (activation, rate)]):
        (hosts.disk(host) / "script.py").write_text(SCRIPT)
        (hosts.disk(host) / "paths.py").write_text(f"DATA = 'data{host}'")
        (hosts.disk(host) / "layers.py").write_text(LAYERS.format(name))
        (hosts.disk(host) / "job.toml").write_text(f"rate = {own_rate}\nworkers = {host}")
    outputs = finish(hosts.start_both("--ddp", *EXACT, *options, "script.py"), exit_code=exit_code)
    assert words in " ".join(outputs)
