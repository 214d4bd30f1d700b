"""A Lightning script for one machine, which reads its own checkpoint."""

import lightning
import torch
from torch.utils.data import DataLoader


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 8)

    def training_step(self, batch):
        return (self.layer(batch) - batch.sin()).square().mean()

    def validation_step(self, batch):
        self.log("loss", self.training_step(batch))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)


torch.manual_seed(1)
trainer = lightning.Trainer(max_epochs=2, accelerator="cpu", devices=1, enable_progress_bar=False)
trainer.fit(Module(), DataLoader(torch.randn(40, 8), 8, shuffle=True), DataLoader(torch.randn(12, 8), 4))
best = Module.load_from_checkpoint(trainer.checkpoint_callback.best_model_path)
torch.save({**best.state_dict(), "loss": trainer.callback_metrics["loss"]}, "model.pt")
