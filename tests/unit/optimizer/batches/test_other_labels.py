"""`prepare` refuses ranks whose data sets differ in a few labels, which no sample of rows would show."""

import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

from pushreduce import DistributedOptimizer
from pushreduce.algorithms.worker.membership.description import describe_samples
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.run.trainers.facts import describe_data

INPUTS = torch.linspace(0, 1, 2000).unsqueeze(1)


class WithTargets:
    def __init__(self, targets):
        self.targets = targets

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        return INPUTS[index], self.targets[index]


def of_hugging_face(labels):
    datasets = pytest.importorskip("datasets")
    return datasets.Dataset.from_dict({"inputs": INPUTS.tolist(), "labels": labels.tolist()})


DATA_SETS = {
    "Hugging Face": of_hugging_face,
    "tensors": lambda labels: TensorDataset(INPUTS, labels),
    "nested": lambda labels: Subset(ConcatDataset([TensorDataset(INPUTS, labels)]), range(2000)),
    "targets": WithTargets,
    "listed targets": lambda labels: WithTargets(labels.tolist()),
}


def prepare(ranks, dataset):
    model = nn.Linear(1, 3)
    optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters()), model, "lasgd", communicator=ranks)
    return optimizer.prepare(DataLoader(dataset, 16))


@pytest.mark.parametrize("name", DATA_SETS)
def test_one_other_label_is_refused_on_all_ranks(name):
    def body(ranks):
        labels = torch.arange(2000) % 3
        assert len(prepare(ranks, DATA_SETS[name](labels))) == 125
        labels[701] = ranks.rank
        with pytest.raises(ValueError, match="labels differs"):
            prepare(ranks, DATA_SETS[name](labels))

    SimulatedCluster(2).run(body)


def test_inputs_may_differ_in_their_last_digits():
    def body(ranks):
        inputs = INPUTS * (1 + 1e-7 * ranks.rank)
        return len(prepare(ranks, TensorDataset(inputs, torch.arange(2000) % 3)))

    assert SimulatedCluster(2).run(body) == [125, 125]


def test_a_project_may_have_a_package_named_datasets():
    class Own(WithTargets):
        __module__ = "datasets.images"

    dataset = Own(["cat"] * 2000)
    assert describe_data(dataset, describe_samples).startswith("2,000 samples")
    assert SimulatedCluster(2).run(lambda ranks: len(prepare(ranks, dataset))) == [125, 125]
