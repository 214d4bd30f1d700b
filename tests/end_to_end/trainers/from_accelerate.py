"""Accelerate: the program learns, and its checkpoint holds the consensus model."""

import torch
from safetensors.torch import load_file
from together import all_equal, digest, kept, page

mine = page()
model = mine["accelerator"].unwrap_model(mine["model"])
assert torch.cat(mine["right"]).float().mean() > 0.9
with mine["distributed"].consensus():
    assert all_equal(digest(model))
    torch.testing.assert_close(load_file("checkpoint/model.safetensors"), dict(model.state_dict()))
kept()
