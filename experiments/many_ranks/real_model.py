"""Fine-tunes SmolLM2-135M at the learning rates that 128 ranks would use, and writes real_model.md.

    python -m experiments.many_ranks.real_model

128 copies of the model do not fit into one machine, so one rank takes a few small steps at those rates.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any

from experiments.harness import own_results
from experiments.harness.checkout import TRAIN
from experiments.harness.jobs import Job, python
from experiments.harness.table_files import markdown_table, write_table
from experiments.many_ranks import data
from pushreduce.research.training.settings.command_line import parse

HERE = Path(__file__).parent
_NUM_RANKS = 128
_OPTIONS = f"--data-dir {data.FOLDER}/tuning --sequence-length 32 --batch-size-per-rank 8 --max-steps 20"


def train(recipe: str, rate: float) -> dict[str, Any]:
    """Returns the run's summary."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        options = f"--recipe {recipe} --learning-rate {rate} {_OPTIONS} --run-dir run".split()
        finished = Job(python(str(TRAIN), *options), folder, {}, folder / "output").finish(3600)
        if finished.exit_code:
            raise RuntimeError(finished.output)
        return json.loads((folder / "run" / "summary.json").read_text())


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    data.prepare()
    lines = []
    for recipe in ("fine-tune", "lora"):
        settings = parse(["--recipe", recipe])
        own = settings.optimizer
        unlimited = _NUM_RANKS * settings.data.batch_size_per_rank / own.reference_batch_size
        cells = []
        for scaling in (own.max_lr_scaling, unlimited):
            summary = train(recipe, rate := scaling * own.base_lr)
            cells.append(f"{summary['validation_loss']:.2f} at {rate:g}")
        lines.append([f"`{recipe}`", f"{summary['validation_loss_before']:.2f}", *cells])
        print(lines[-1], flush=True)
    headings = ["Recipe", "Before training", "With the limit", "Without it"]
    with own_results.beside(HERE, ["real_model.md"], publish=arguments.publish) as folder:
        write_table(folder / "real_model.md", markdown_table(headings, lines))


if __name__ == "__main__":
    main()
