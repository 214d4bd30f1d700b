"""Under `pushreduce run`, a slow host does not hold up an evaluation with `compute_metrics`."""

import pytest
from test_run import EXACT, finish, hosts  # noqa: F401

pytestmark = pytest.mark.slow

SCRIPT = """
import os, time, torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        time.sleep(len(x) * (0.008 if os.path.exists("slow") else 0.001))
        if not self.training:
            print("evaluated", len(x), flush=True)
        logits = super().forward(x)
        return {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}

def accuracy(evaluation):
    print("scored", len(evaluation.predictions), flush=True)
    return {"accuracy": (evaluation.predictions.argmax(1) == evaluation.label_ids).mean()}

torch.manual_seed(0)
rows = [{"x": x, "labels": x[:2].argmax()} for x in torch.randn(256, 8)]
arguments = TrainingArguments(
    "out", use_cpu=True, max_steps=12, per_device_train_batch_size=16, per_device_eval_batch_size=32,
    eval_strategy="steps", eval_steps=12, save_strategy="no", disable_tqdm=True, learning_rate=0.05,
)
trainer = Trainer(Model(8, 2), arguments, train_dataset=rows, eval_dataset=rows, compute_metrics=accuracy)
trainer.train()
trainer.save_model()
trainer.save_state()
"""


@pytest.mark.parametrize("slow_host", [0, 1])
def test_the_fast_host_evaluates_and_the_first_still_sees_the_predictions(hosts, tmp_path, slow_host):  # noqa: F811
    (script := tmp_path / "scored.py").write_text(SCRIPT)
    (hosts.disk(slow_host) / "slow").touch()
    outputs = finish(hosts.start_both(*EXACT, str(script)))
    assert "evaluated" not in outputs[slow_host]
    assert "scored 256" in outputs[0]
    hosts.assert_as_alone([str(script)])
    for name in ("eval_loss", "eval_accuracy"):
        assert hosts.logged(0, name) == pytest.approx(hosts.logged("alone", name), rel=1e-4)
