"""A model and its data sets, for `pushreduce train --model moons.py --dataset moons.py`."""

import torch
from sklearn.datasets import make_moons
from torch import nn
from torch.utils.data import TensorDataset, random_split


def build_datasets():
    points, labels = make_moons(n_samples=2000, noise=0.2)
    samples = TensorDataset(torch.tensor(points).float(), torch.tensor(labels))
    return random_split(samples, [0.8, 0.2])


def build_model():
    return nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 2))
