"""Runs divided batches and own pace on real ranks, as the manual describes them."""

import re
from itertools import product

import numpy as np
import pytest
import torch
from launch import ROOT, launched, python, run_command
from PIL import Image

from pushreduce.cli import prepare_translation

TRAIN = str(ROOT / "src" / "train.py")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keyword", "choice", "launcher"),
    [("", "streaming chose", "mpirun"), ('pace="own",', "--pace own", "torchrun")],
)
def test_the_example_uses_every_sample_once_per_epoch(keyword, choice, launcher, tmp_path):
    script = (
        (ROOT / "examples" / "local_steps.py").read_text().replace('"streaming")', f'"streaming", {keyword})')
    )
    checks = """
assert optimizer.global_samples == EPOCHS * len(data)
assert accuracy > 0.85
os.write(1, f"last rate {scheduler.get_last_lr()[0]:f}\\n".encode())
"""
    (tmp_path / "script.py").write_text(script + checks)
    command = launched(2, python("script.py"), launcher)
    finished = run_command(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
    assert finished.exit_code == 0, finished.output
    assert choice in finished.output
    lower, higher = sorted(map(float, re.findall(r"last rate ([\d.]+)", finished.output)))
    assert lower < 0.01
    # At its own pace, a rank may run out of batches early, and its scheduler stays where the job was then.
    assert keyword or higher == lower


BARRIER = """
import torch, torch.distributed as dist, pushreduce

dist.init_process_group("gloo")
pushreduce.init()
model = torch.nn.Linear(4, 4)
optimizer = pushreduce.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), 0.01), model, "localsgd", outer="whitened", local_steps=2, staleness=1,
    pace="own", max_staleness=5,
)
for _ in range(30 if pushreduce.rank() else 3):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
dist.barrier()
optimizer.finish()
assert optimizer.global_samples == 33
"""


@pytest.mark.slow
def test_a_rank_with_fewer_steps_can_wait_in_a_barrier_of_torchs_own_group(tmp_path):
    (tmp_path / "script.py").write_text(BARRIER)
    command = launched(2, python("script.py"), "torchrun")
    finished = run_command(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
    assert finished.exit_code == 0, finished.output


def write_images(folder):
    generator = np.random.default_rng(0)
    for name in ("train/cat", "train/dog", "val/cat", "val/dog"):
        (folder / name).mkdir(parents=True)
        for number in range(40):
            Image.fromarray(generator.integers(0, 255, (12, 12, 3), np.uint8)).save(
                folder / name / f"{number}.png"
            )
    return "--dataset imagefolder --model mlp --image-size 8 --num-loader-workers 1", 16, 5


def write_pairs(folder):
    for name, (language, word) in product(
        ("train", "validation"), (("en", "quick "), ("de", "sehr schnell "))
    ):
        (folder / f"{name}.{language}").write_text("".join(f"{i} {word * (1 + i % 5)}\n" for i in range(60)))
    prepare_translation.main([str(folder), "--vocabulary-size", "300"])
    return "--dataset translation --model transformer-micro --dropout 0", 200, 60


@pytest.mark.slow
@pytest.mark.parametrize(("launcher", "write"), [("torchrun", write_images), ("mpirun", write_pairs)])
def test_divided_batches_give_the_weights_of_one_machine(launcher, write, tmp_path):
    """Loader processes draw the images' batches ahead, and a batch of sentences is counted in tokens."""
    (tmp_path / "data").mkdir()
    data, batch_size, piece_size = write(tmp_path / "data")
    job = f"{data} --data-dir data --algorithm allreduce --dtype float64 --epochs 4 --base-lr 0.01"
    job += " --evaluate-every-epochs 3"
    divided = (
        f"--global-batch-size {batch_size} --batch-size-per-rank {piece_size} --emulated-step-seconds 0.1"
    )
    for command in (
        python(TRAIN, *f"{job} --batch-size-per-rank {batch_size} --run-dir alone".split()),
        launched(
            2,
            python(TRAIN, *f"{job} {divided} --emulated-rank-slowness 5 1 --run-dir both".split()),
            launcher,
        ),
    ):
        finished = run_command(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
        assert finished.exit_code == 0, finished.output
    alone, both = (torch.load(tmp_path / each / "model.pt") for each in ("alone", "both"))
    torch.testing.assert_close(both, alone, rtol=0, atol=1e-9)
