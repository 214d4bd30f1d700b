"""Runs the examples and the other programs of the manual unchanged on real ranks.

`trainers/from_NAME.py` runs a program and then checks the guarantees for its trainer. The manual shows only the changed
lines, and the tests at the end compare those with the programs.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from launch import ROOT, launched, python, run_command

PAGE = "".join((ROOT / "docs" / name).read_text() for name in ("your_own_loop.md", "named_algorithms.md"))
CHANGES = dict(re.findall(r"<!-- tested: (\w+) -->\n```diff\n(.*?)```", PAGE, flags=re.DOTALL))
CHECKS = Path(__file__).parent / "trainers"
PROGRAMS = {
    "one_machine": ROOT / "examples" / "plain_loop.py",
    "local_steps": ROOT / "examples" / "local_steps.py",
    "ddp": CHECKS / "programs" / "with_own_shards.py",
    "lightning": ROOT / "examples" / "lightning_module.py",
    "trl": ROOT / "examples" / "trl_lora.py",
    "trl_dpo": ROOT / "examples" / "trl_dpo.py",
    "horovod": CHECKS / "programs" / "with_horovod.py",
    "transformers": CHECKS / "programs" / "with_transformers.py",
    "accelerate": CHECKS / "programs" / "with_accelerate.py",
}
CHAT_TEMPLATE = "{% for each in messages %}{{ each.role }}: {{ each.content }}{{ eos_token }}{% endfor %}"
TIMEOUT_SECONDS = 420.0

pytestmark = pytest.mark.timeout(TIMEOUT_SECONDS + 60)


def output_of(command: list[str], folder: Path, **variables: str) -> str:
    """Runs a command that must succeed without downloading anything."""
    variables |= {"PYTHONPATH": str(ROOT / "src")}
    finished = run_command(command, cwd=folder, timeout_seconds=TIMEOUT_SECONDS, env=variables)
    assert finished.exit_code == 0, finished.output
    return finished.output


def tiny_model(folder: Path) -> str:
    from tiny_pretrained import save_model  # It imports Transformers, which is slow.

    return str(save_model(folder / "model", chat_template=CHAT_TEMPLATE))


# In the short run, test_run.py has a divided loop, and tests/conformance has the trainers.
@pytest.mark.slow_except("horovod-mpirun-2")
@pytest.mark.parametrize(
    ("names", "launcher", "num_ranks"),
    [
        ("one_machine", "torchrun", 2),
        ("local_steps", "torchrun", 2),
        ("ddp+horovod", "torchrun", 2),
        ("lightning", "torchrun", 2),
        ("trl+trl_dpo", "torchrun", 2),
        # Only the first program of a launch connects the ranks, so each kind comes first once.
        ("accelerate", "torchrun", 2),
        ("transformers", "torchrun", 2),
        ("horovod", "mpirun", 2),
        # tests/conformance and tests/compatibility run the trainers on MPI.
        ("ddp+horovod", "mpirun", 4),
    ],
)
def test_the_programs_train_and_pass_their_checks(names: str, launcher: str, num_ranks: int, tmp_path: Path):
    checks = [f"{name}={PROGRAMS[name]}" for name in names.split("+")]
    command = launched(num_ranks, python(str(CHECKS / "in_turn.py"), *checks), launcher)
    output = output_of(command, tmp_path, TINY_MODEL=tiny_model(tmp_path) if "trl" in names else "")
    assert output.count("all checks passed") == len(checks), output


@pytest.mark.slow
def test_the_trl_example_reads_a_file_of_chats(tmp_path: Path):
    from tiny_pretrained import save_chats

    save_chats(tmp_path / "chats.jsonl", 40)
    program = python(str(PROGRAMS["trl"]), "--model", tiny_model(tmp_path), "--data", "chats.jsonl")
    output_of(launched(2, program, "torchrun"), tmp_path)
    assert (tmp_path / "runs/trl_lora/checkpoint-9").is_dir()  # It trains on 36 chats, 4 at a time.
    assert (tmp_path / "runs/trl_lora/adapter/adapter_model.safetensors").is_file()


def without_changes(name: str) -> str:
    """Returns a program with the manual's changes undone. It must contain the page's lines in the page's order."""
    undone, remaining = "", PROGRAMS[name].read_text()
    for hunk in CHANGES[name].split("\n ...\n"):
        lines = hunk.splitlines()
        assert all(line[0] in " +-" for line in lines)
        old, new = ("".join(line[1:] + "\n" for line in lines if line[0] in signs) for signs in (" -", " +"))
        found = re.search("^" + re.escape(new), remaining, flags=re.MULTILINE)
        assert found, f"{PROGRAMS[name].name} does not have these lines of the page:\n{new}"
        undone, remaining = undone + remaining[: found.start()] + old, remaining[found.end() :]
    return undone + remaining


@pytest.mark.parametrize("name", CHANGES)
def test_the_page_shows_every_changed_line(name: str):
    ordinary = without_changes(name)
    compile(ordinary, name, "exec")
    assert not re.findall(r"pushreduce|PushReduce|algorithm=|\b(?:consensus|distribute|finish)\(", ordinary)
    assert sum(line.startswith("+") for line in CHANGES[name].splitlines()) <= 10


def test_local_steps_need_five_lines_and_none_inside_the_loop():
    lines = CHANGES["local_steps"].splitlines()
    assert sum(line.startswith("+") for line in lines) == 5
    assert not [line for line in lines if line.startswith(("+ ", "- "))]


@pytest.mark.slow
def test_the_plain_loop_gives_the_weights_of_its_script_for_one_machine(tmp_path: Path):
    exact = PROGRAMS["one_machine"].read_text()
    for name, script in (("alone.py", without_changes("one_machine")), ("exact.py", exact)):
        (tmp_path / name).write_text(script.replace("EPOCHS = 10", "EPOCHS = 3"))
    weights = []
    for command in (python("alone.py"), launched(2, python("exact.py"), "torchrun")):
        output_of(command, tmp_path)
        saved = tmp_path / "runs/plain_loop/model.pt"
        weights.append(torch.load(saved))
        saved.unlink()
    torch.testing.assert_close(*weights, rtol=0, atol=0.01)


def test_every_example_is_tested_and_linked():
    examples = set(ROOT.glob("examples/*.py"))
    unchanged = {ROOT / "examples" / name for name in ("finetune.py", "small_gpt.py")}
    assert examples <= {*PROGRAMS.values(), *unchanged}  # test_first_hour.py runs the unchanged ones.
    assert all(f"]({path.name})" in (ROOT / "examples" / "README.md").read_text() for path in examples)
    assert all(f"](../{path.relative_to(ROOT)})" in PAGE for path in PROGRAMS.values())
    # The changes of the plain loop and of SFTTrainer stand for these.
    assert CHANGES.keys() == PROGRAMS.keys() - {"ddp", "transformers", "trl_dpo"}
    assert PAGE.count("```diff") == len(CHANGES)
