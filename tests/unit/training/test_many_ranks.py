"""The defaults and the recipes keep enough steps and a safe rate on many ranks, and a run says if it cannot learn."""

import json
import math
import os
import re
from types import SimpleNamespace

import pytest
from declared import DECLARED

from pushreduce.cli.simulate import main
from pushreduce.communication.runtime.health import stop_signals
from pushreduce.research import recipes
from pushreduce.research.training.adaptation import adapt_to_ranks, without_too_small_batch
from pushreduce.research.training.reporting.summary import read_summary, summarise
from pushreduce.research.training.schedule import LearningRate
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.run import load
from pushreduce.settings.file import to_yaml
from pushreduce.settings.section import SettingsError, leaves
from pushreduce.workloads import build_workload
from pushreduce.workloads.language.workload import LanguageModelling

NUM_DIGITS = 1433
TINY = "--dataset synthetic --image-size 2 --num-synthetic-samples 256 --model mlp"


def plan(options, num_ranks, num_samples=NUM_DIGITS, min_batch_size=8):
    """Returns what a run would use, without any data."""
    settings = parse(options.split()) if isinstance(options, str) else options
    workload = SimpleNamespace(
        num_train_samples=num_samples,
        batch_size_per_rank=settings.data.batch_size_per_rank or min(32, num_samples // num_ranks),
        min_batch_size_per_rank=min_batch_size,
        reshuffles_shards=LanguageModelling.reshuffles_shards if settings.data.dataset == "text" else False,
    )
    settings, line = adapt_to_ranks(without_too_small_batch(settings, num_ranks)[0], workload, num_ranks)
    values = dict(leaves(settings)) | {"batch_size_per_rank": workload.batch_size_per_rank}
    steps = values["epochs"] * num_samples / (workload.batch_size_per_rank * num_ranks)
    rate = LearningRate.of_run(settings, workload, num_ranks)
    return SimpleNamespace(**values, settings=settings, line=line, steps=steps, rate=rate)


@pytest.fixture
def simulate(tmp_path, monkeypatch, capsys):
    """Returns a function that trains in this process, and returns the output and the summary."""
    monkeypatch.setattr(stop_signals, "install_signal_flag", lambda *_: lambda: None)

    def run(num_workers, options):
        with pytest.raises(SystemExit, match="0"):
            main(
                [
                    "--num-workers",
                    str(num_workers),
                    "--",
                    *options.split(),
                    "--run-dir",
                    str(tmp_path / "run"),
                ]
            )
        return "".join(capsys.readouterr()), read_summary(tmp_path / "run")

    return run


def test_the_default_job_keeps_its_steps_and_its_rate_on_every_number_of_ranks():
    settings = parse([])
    for num_ranks in range(1, 129):
        run = plan(settings, num_ranks)
        assert run.steps >= 200
        assert run.rate.peak <= 0.025
        assert run.epochs / run.evaluate_every_epochs == pytest.approx(20)
        assert run.epochs / run.checkpoint_every_epochs == pytest.approx(4)
        assert (run.shards == "reshuffled") == (run.epochs > 20)
        assert bool(run.line) == bool(run.warmup_epochs) == (num_ranks > 2)


def test_the_quickstart_gets_only_a_warm_up():
    run = plan("", 4)
    assert (run.batch_size_per_rank, run.epochs, run.rate.peak, run.warmup_epochs) == (32, 20, 0.025, 2)


def test_a_large_data_set_keeps_its_batch_and_its_epochs():
    run = plan("--dataset fashion-mnist", 128, num_samples=60_000)
    assert (run.batch_size_per_rank, run.epochs, run.rate.peak) == (32, 20, 0.1)
    assert plan("--dataset fashion-mnist", 8, num_samples=60_000).line == ""


@pytest.mark.parametrize(
    ("options", "shards"),
    [
        ("--shards dirichlet", "dirichlet"),
        ("--shard-proportions" + " 1 2" * 32, "iid"),
        ("--dataset text", "iid"),
    ],
    ids=["dirichlet", "proportions", "text"],
)
def test_only_equal_iid_shards_of_images_are_reshuffled(options, shards):
    run = plan(options, 64)
    assert run.epochs > 20
    assert run.shards == shards


def test_an_adapted_workload_reshuffles_its_shards():
    settings = parse(f"{TINY} --num-synthetic-samples 1024".split())
    workload = build_workload(settings.data, settings.of_workload, seed=0, rank=0, size=128)
    assert adapt_to_ranks(settings, workload, 128)[0].data.shards == "reshuffled"
    assert workload.reshuffles_shards


def test_reshuffled_shards_cover_each_epoch_once_and_differ_between_epochs():
    settings = parse(f"{TINY} --num-synthetic-samples 48 --shards reshuffled --batch-size-per-rank 4".split())
    epochs = [[], []]
    for rank in range(3):
        workload = build_workload(settings.data, settings.of_workload, seed=0, rank=rank, size=3)
        workload.keep_only_shard()
        order = workload.train_batches().order
        for epoch, shards in enumerate(epochs):
            shards.append(
                {row for at in range(0, 16, 4) for row in order.request(16 * epoch + at).rows.tolist()}
            )
    for shards in epochs:
        assert sorted(row for shard in shards for row in shard) == list(range(48))
    assert all(first != second for first, second in zip(*epochs, strict=True))


def test_a_very_long_run_gets_a_short_warm_up():
    run = plan("--epochs 1e6", 8)
    assert run.rate(51 * 8 * 32) == pytest.approx(run.rate.peak)


def test_the_epochs_stay_if_the_user_has_placed_the_decays_in_them():
    assert plan("--schedule step --decay-epochs 10 15", 128).epochs == 20


def test_a_rate_of_the_user_costs_no_steps():
    assert plan("--learning-rate 0.05", 128).steps == plan("", 128).steps


def test_turning_the_adaptation_off_keeps_the_rate_and_the_length(tmp_path):
    (file := tmp_path / "own.yaml").write_text(
        "{optimizer: {learning_rate: 0.001}, training: {max_steps: 50}}"
    )
    for options in (f"--settings {file}", "--learning-rate 0.001 --max-steps 50"):
        run = plan(f"{options} --min-steps None --max-lr-scaling None", 8)
        assert (run.rate.peak, run.max_steps) == (0.001, 50)


def test_the_values_in_a_piped_file_count_as_the_users():
    reading, writing = os.pipe()
    with open(reading):
        with open(writing, "w") as pipe:
            pipe.write(recipes.path_of("imagenet").read_text())
        assert plan(f"--settings /dev/fd/{reading}", 128).rate.peak == 3.2


@pytest.mark.parametrize("options", ["--resume --run-dir {}", "--settings {}/settings.yaml"])
def test_a_lower_base_rate_lowers_the_rate_of_a_saved_run(options, tmp_path):
    (tmp_path / "settings.yaml").write_text(to_yaml(plan("", 128).settings, versioned=True))
    assert plan(f"{options.format(tmp_path)} --base-lr 0.05", 128).rate.peak == 0.0125


def test_a_value_that_is_added_to_the_file_applies_to_an_adapted_run(tmp_path):
    (tmp_path / "settings.yaml").write_text(to_yaml(plan("", 32).settings, versioned=True))
    (file := tmp_path / "own.yaml").write_text("training: {epochs: 100}")
    run = plan(f"--settings {file} --auto-resume --run-dir {tmp_path}", 32)
    assert (run.epochs, run.batch_size_per_rank, run.warmup_epochs) == (100, 8, 3.6)


@pytest.mark.parametrize("in_file", [False, True])
@pytest.mark.parametrize(
    ("section", "name", "value"),
    [
        ("data", "batch_size_per_rank", 10),
        ("training", "epochs", 20),
        ("training", "evaluate_every_epochs", 1),
        ("training", "checkpoint_every_epochs", 5),
        ("optimizer", "warmup_epochs", 0),
        ("data", "shards", "iid"),
    ],
)
def test_a_value_of_the_user_stays_even_if_it_is_the_default(section, name, value, in_file, tmp_path):
    (file := tmp_path / "own.yaml").write_text(json.dumps({section: {name: value}}))
    run = plan(f"--settings {file}" if in_file else f"--{name} {value}", 128)
    assert getattr(run, name) == value
    assert run.line, "the other settings are still adapted"


@pytest.mark.parametrize(
    ("options", "peak", "warmup_epochs"),
    [
        ("--base-lr 0.1", 0.4, 0),
        ("--reference-batch-size 512", 0.2, 0),
        ("--lr-scaling-ranks 16", 0.2, 0),
        ("--learning-rate 0.3", 0.3, 0),
        ("--dataset cifar10 --warmup-epochs 5 --batch-size-per-rank 32", 0.4, 5),
        ("--dataset cifar10 --warmup-epochs 0 --batch-size-per-rank 32", 0.1, 0),
        ("--recipe lora --base-lr 0.001", 0.008, 0),
    ],
)
def test_a_rate_of_the_user_keeps_its_meaning(options, peak, warmup_epochs):
    run = plan(options, 32)
    assert (run.rate.peak, run.warmup_epochs) == (pytest.approx(peak), warmup_epochs)


def test_one_rank_is_never_adapted():
    run = plan("--batch-size-per-rank 512", 1)
    assert (run.line, run.rate.peak) == ("", 0.2)


@pytest.mark.parametrize("num_ranks", [16, 128])
@pytest.mark.parametrize("recipe", recipes.names())
def test_only_the_recipes_of_the_papers_scale_without_a_limit(recipe, num_ranks):
    before = parse(["--recipe", recipe])
    batch_size = before.data.batch_size_per_rank or 32
    run = plan(before, num_ranks, num_samples=400 * batch_size, min_batch_size=1)
    scaling = run.rate.peak / run.base_lr
    if recipe in ("imagenet", "wmt16-en-de"):
        assert (run.line, scaling) == ("", pytest.approx(num_ranks * batch_size / run.reference_batch_size))
    else:
        assert scaling <= 2
        assert run.steps >= 2 * before.training.epochs * 400 / num_ranks


def test_a_copy_of_a_recipe_is_adapted_like_the_recipe(tmp_path):
    (file := tmp_path / "copy.yaml").write_text(recipes.path_of("lora").read_text())
    assert (
        plan(f"--settings {file}", 16, min_batch_size=1).line
        == plan("--recipe lora", 16, min_batch_size=1).line
        != ""
    )


@pytest.mark.parametrize(
    ("options", "num_ranks"), [("--resume", 2), ("--recipe translation --auto-resume", 64)]
)
def test_a_run_resumes_and_repeats_as_it_was_adapted(options, num_ranks, tmp_path):
    sizes = {"num_samples": 100_000, "min_batch_size": 64}
    first = plan("--recipe translation", 64, **sizes)
    assert (first.batch_size_per_rank, first.epochs) == (64, 4)
    (tmp_path / "settings.yaml").write_text(to_yaml(first.settings, versioned=True))
    for again in (f"{options} --run-dir {tmp_path}", f"--settings {tmp_path}/settings.yaml"):
        run = plan(again, num_ranks, **sizes)
        assert (run.batch_size_per_rank, run.epochs, run.evaluate_every_epochs, run.line) == (64, 4, 2, "")
        assert run.max_lr_scaling == 1


@pytest.mark.parametrize("options", ["--resume", "--auto-resume", "--auto-resume --settings {}/own.yaml"])
def test_a_saved_run_keeps_the_default_limit_of_its_release(options, tmp_path):
    (tmp_path / "own.yaml").write_text("seed: 0")
    saved = plan("--max-lr-scaling 0.5", 8).settings
    (tmp_path / "settings.yaml").write_text(to_yaml(saved, versioned=True))
    assert plan(f"{options.format(tmp_path)} --run-dir {tmp_path}", 8).rate.peak == 0.05


@pytest.mark.parametrize("options", ["--resume", "--recipe lora --auto-resume"])
def test_a_run_of_an_earlier_release_resumes_without_the_limits(options, tmp_path):
    text = re.sub(
        r"  (max_lr_scaling|min_steps|adaptable|global_batch_size):.*\n",
        "",
        recipes.path_of("lora").read_text(),
    )
    (tmp_path / "settings.yaml").write_text(text)
    run = plan(f"{options} --run-dir {tmp_path}", 16, min_batch_size=1)
    assert (run.batch_size_per_rank, run.rate.peak, run.line) == (4, 2e-3, "")


@pytest.mark.parametrize(
    "options",
    [
        "--max-steps 9 --min-steps 9",
        "--learning-rate 1 --max-lr-scaling 2",
        "--adaptable seed",
        "--epochs 9 --adaptable epochs",
        "--resume --min-steps 9",
        "--recipe lora --batch-size-per-rank 2 --min-steps 9",
    ],
)
def test_a_limit_without_effect_is_refused(options):
    with pytest.raises(SettingsError, match=options.split()[-2]):
        parse(options.split())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_workers", "options"),
    [
        (24, "--model mlp"),
        *((19, f"--algorithm {each}") for each in ("lasgd", "sgp", "allreduce")),
    ],
)
def test_the_defaults_learn_on_many_workers(num_workers, options, simulate, tmp_path):
    output, summary = simulate(num_workers, options)
    assert summary["top1_percent"] >= (94 if "mlp" in options else 96)
    assert summary["has_learnt"]
    assert f"adapted to {num_workers} ranks, for 20" in output
    assert "warning: the run" not in output
    saved = load(tmp_path / "run" / "settings.yaml")
    assert math.isclose(summary["epochs"], saved.training.epochs, abs_tol=0.5)
    assert summary["steps_per_rank"][0] >= 200


def test_a_run_that_cannot_learn_says_so_at_its_start_and_at_its_end(simulate, tmp_path):
    output, summary = simulate(2, f"{TINY} --epochs 1 --base-lr 1e-6 --reference-batch-size 16")
    assert "warning: the run takes only 4 steps" in output
    assert "warning: the learning rate starts at 4 times --base-lr without a warm-up" in output
    assert summary["has_learnt"] is False
    assert "warning: the model has learnt little or nothing" in output
    assert "learnt little or nothing" in (tmp_path / "run" / "log.txt").read_text()


@pytest.mark.parametrize(("after", "has_learnt"), [(3.9999999, False), (3.99, True), (None, False)])
def test_rounding_does_not_count_as_learning(after, has_learnt):
    header = {"kind": "declared", "step": 0, **DECLARED.to_json()}
    records = [header, {"kind": "evaluation", "validation_loss": after}]
    assert summarise(records, validation_loss_before=4.0)["has_learnt"] is has_learnt


def test_a_pretrained_model_is_judged_by_its_loss_before_the_first_start(simulate, tmp_path):
    tiny = pytest.importorskip("tiny_pretrained")
    data = (
        f"--model {tiny.save_model(tmp_path / 'base')} --data-dir {tiny.save_chats(tmp_path / 'chats.jsonl')}"
    )
    _, first = simulate(1, f"--recipe fine-tune {data} --max-steps 2 --warmup-steps 0 --learning-rate 3e-4")
    # Fine-tuning often gains less than the margin that a new model must clear.
    assert 0.95 * first["validation_loss_before"] < first["validation_loss"] < first["validation_loss_before"]
    assert first["has_learnt"]
    output, resumed = simulate(1, "--resume --max-steps 4 --learning-rate 3")
    assert (resumed["validation_loss_before"], resumed["has_learnt"]) == (
        first["validation_loss_before"],
        False,
    )
    assert "learnt little or nothing" in output
