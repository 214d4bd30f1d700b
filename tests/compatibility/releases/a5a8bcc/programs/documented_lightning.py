import lightning as L
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from pushreduce.integrations.lightning import PushReduceStrategy


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(20, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 2))

    def training_step(self, batch, _):
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch, _):
        loss = nn.functional.cross_entropy(self.layers(batch[0]), batch[1])
        self.log("validation_loss", loss, sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


inputs = torch.randn(512, 20, generator=torch.Generator().manual_seed(0))
targets = (inputs[:, :10].sum(dim=1) > 0).long()
loader = DataLoader(TensorDataset(inputs, targets), batch_size=16, shuffle=True)
held_out = DataLoader(TensorDataset(inputs[:128], targets[:128]), batch_size=16)
model = Classifier()
checkpoint = ModelCheckpoint("checkpoints", monitor="validation_loss")
trainer = L.Trainer(
    max_epochs=4,
    gradient_clip_val=5.0,
    strategy=PushReduceStrategy(algorithm="lasgd", staleness=2),
    callbacks=[EarlyStopping("validation_loss", patience=2), checkpoint],
)
trainer.fit(model, loader, held_out)
