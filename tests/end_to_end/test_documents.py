"""The documents' own commands, example and tables: what they promise is run, in a copy of the tree by links.

Blocks of README.md and docs/ that follow a mark are run: `<!-- tested: commands -->`, `script` (a program of one's own)
and `plan`. A command that stands in several blocks runs once, in the first of them. Of `options`, which start training
as another block does, the settings are read: that they train is held by the tests of the algorithms.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
from warm_start import warm_path

from experiments.harness.readme_tables import documents
from pushreduce.training.settings import command_line

ROOT = Path(__file__).resolve().parents[2]
DOCUMENTS = sorted(documents(ROOT), key=lambda path: path.parent == ROOT)
"""docs/ first: a command there stands among those that it follows from."""
TIMEOUT_SECONDS = 420


def blocks(kind: str, document: Path) -> list[str]:
    """The fenced blocks of a document that follow `<!-- tested: KIND -->`."""
    return re.findall(rf"<!-- tested: {kind} -->\n```\w+\n(.*?)```", document.read_text(), flags=re.DOTALL)


def the_only(kind: str) -> str:
    (block,) = (block for document in DOCUMENTS for block in blocks(kind, document))
    return block


def commands_of(block: str) -> list[str]:
    """A block's commands, without remarks, each on one line."""
    lines = block.replace("\\\n", " ").splitlines()
    commands = (" ".join(re.sub(r"(^|\s)#.*", "", line).split()) for line in lines)
    return [command for command in commands if command]


def launches() -> list[tuple[str, str]]:
    """(name, commands) of every block that has a command which no earlier one has; such commands only."""
    found, seen = [], {ENTER, *commands_of(the_only("plan"))}
    for document in DOCUMENTS:
        for number, block in enumerate(blocks("commands", document), 1):
            new = [command for command in commands_of(block) if command not in seen]
            seen.update(new)
            if new:
                found.append((f"{document.stem}-{number}", "\n".join(new)))
    return found


PROGRAMS_WITH_OPTIONS = r"(scripts/(?:launch|calibrate|emulated_cluster \w+))"
"""Of commands that need other hosts or root, and so are not run here."""
ENTER = "source .venv/bin/activate"
LAUNCHES = launches()


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A folder that looks like the checkout, with runs/ of its own."""
    for name in ("src", "scripts", "hostfiles", "experiments"):
        (tmp_path / name).symlink_to(ROOT / name)
    (tmp_path / ".venv").symlink_to(sys.prefix)  # whichever environment this test runs in
    return tmp_path


def run(commands: str, cwd: Path) -> str:
    """Runs shell commands, the first that fails ending them; their output. Killed with all they started on timeout.

    Python starts warm (`warm_start.py`).
    """
    process = subprocess.Popen(
        ["bash", "-euo", "pipefail", "-c", commands],
        cwd=cwd,
        env={**os.environ, "PATH": warm_path(cwd / "warm")},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        output, _ = process.communicate()
        pytest.fail(f"no end after {TIMEOUT_SECONDS} s:\n{output}")
    assert process.returncode == 0, output
    return output


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.stem)
def test_every_mark_has_its_block(document: Path):
    kinds = re.findall(r"<!-- tested: (\S+) -->", document.read_text())
    assert len(kinds) == sum(len(blocks(kind, document)) for kind in set(kinds))


def test_a_command_runs_once():
    commands = [command for _, block in LAUNCHES for command in block.splitlines()]
    assert len(commands) == len(set(commands)) >= 10


@pytest.mark.parametrize("commands", [block for _, block in LAUNCHES], ids=[name for name, _ in LAUNCHES])
@pytest.mark.timeout(TIMEOUT_SECONDS + 30)
def test_commands_work_as_they_stand(commands: str, checkout: Path):
    output = run(f"{ENTER}\nPATH={checkout}/warm:$PATH\n{commands}", checkout)
    runs = checkout / "runs"
    for run_directory in runs.iterdir() if runs.exists() else ():
        for name in (
            "settings.yaml",
            "environment.json",
            "log.txt",
            "model.pt",
            "summary.json",
            "curves.png",
        ):
            assert (run_directory / name).stat().st_size > 0, f"{run_directory.name}/{name}\n{output}"


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.stem)
def test_options_are_what_the_program_takes(document: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(ROOT)  # where the settings files are that they name
    for block in blocks("options", document):
        for command in commands_of(block):
            _, options = command.split(" src/train.py ")
            command_line.parse(options.split())


def test_the_plan_says_what_is_shown_of_it(checkout: Path):
    texts = "\n".join(document.read_text() for document in DOCUMENTS)
    (shown,) = re.findall(r"```text\n(- .*?)```", texts, flags=re.DOTALL)
    output = run(the_only("plan"), checkout)
    assert " ".join(shown.split()) in " ".join(output.split())
    for name in ("plan.md", "plan.csv", "plan.png"):
        assert (checkout / name).stat().st_size > 0


@pytest.mark.parametrize("num_ranks", [1, 2])
def test_the_example_trains(num_ranks: int, checkout: Path):
    example = the_only("script")
    assert len([line for line in example.splitlines() if line.strip()]) < 30
    (checkout / "mine.py").write_text(example)
    output = run(f"mpirun -np {num_ranks} python mine.py", checkout)
    (percent,) = re.findall(rf"consensus of {num_ranks} workers: ([\d.]+) % right", output)
    assert float(percent) > 95


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.stem)
def test_files_and_options_that_are_named_exist(document: Path, train_help: str):
    text = document.read_text()
    for file in re.findall(r"\b(?:scripts|hostfiles)/[\w./]+\w", text):
        assert (ROOT / file).exists(), file
    commands = "\n".join(re.findall(r"python src/train\.py(?: \\\n|[^\n|`#])*", text))
    for option in re.findall(r"--[a-z-]+", commands):
        assert option in train_help, option

    for block in re.findall(r"```bash\n(.*?)```", text, flags=re.DOTALL):
        for command in commands_of(block):
            for program, rest in re.findall(PROGRAMS_WITH_OPTIONS + "(.*)", command):
                for option in re.findall(r" (--[a-z-]+)", re.split(" -- | python ", rest)[0]):
                    assert option in help_of(program), f"{program} {option}"


@pytest.fixture(scope="module")
def train_help() -> str:
    return help_of("src/train.py")


@cache
def help_of(program: str) -> str:
    """What `--help` says of a program, or of one of its commands ("scripts/emulated_cluster up")."""
    return subprocess.run(
        [sys.executable, *program.split(), "--help"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    ).stdout


@pytest.mark.parametrize(
    "document",
    [*DOCUMENTS, *ROOT.glob("experiments/**/README.md")],
    ids=lambda path: str(path.relative_to(ROOT)),
)
def test_tables_are_those_of_the_experiments(document: Path):
    for source, table in re.findall(
        r"<!-- table: (\S+) -->\n(.*?)<!-- end of table -->", document.read_text(), flags=re.DOTALL
    ):
        assert table == (document.parent / source).read_text(), f"copy {source} into {document}"
