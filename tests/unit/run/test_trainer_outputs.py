"""Under `pushreduce run`, only one of the ranks that share an output folder writes a trainer's files."""

import pytest
from torch import nn

from pushreduce.communication.simulated.communicator import SimulatedCluster

transformers = pytest.importorskip("transformers")

from pushreduce.run.trainers import outputs  # noqa: E402


def test_only_the_writer_saves_its_generators(tmp_path):
    """Another rank's file would replace the writer's, which alone has the data order of the epoch."""

    def body(ranks):
        arguments = transformers.TrainingArguments(str(tmp_path / "out"), use_cpu=True)
        trainer = transformers.Trainer(nn.Linear(1, 1), arguments)
        outputs.share(trainer, ranks)
        trainer._save_rng_state(str(tmp_path / f"of_rank{ranks.rank}"))

    SimulatedCluster(2).run(body)
    assert list(tmp_path.glob("of_rank*/*")) == [tmp_path / "of_rank0" / "rng_state.pth"]
