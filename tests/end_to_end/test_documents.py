"""Runs the commands and the example of README.md and docs/, in a directory that links to the checkout.

A mark such as `<!-- tested: commands -->` says how the code block after it is tested:

    commands   The commands are run. A command that appears in several blocks runs only in the first.
    options    The training options are parsed. The tests of the algorithms show that such settings train.
    script     The block is run as a Python program.
    plan       The command is run, and its output must contain the recommendation that the document shows.

Other tests find their blocks by further marks.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from warm_scripts import warm_interpreter_for_torchrun, warm_launcher

import pushreduce
from experiments.harness.readme_tables import documents
from experiments.harness.warm_start import warm_path
from pushreduce.cli.main import COMMANDS, parser_of
from pushreduce.research.training.settings import command_line

ROOT = Path(__file__).resolve().parents[2]
DOCUMENTS = sorted(documents(ROOT), key=lambda path: path.parent == ROOT)
"""The pages of docs/ come first, because a command there follows the commands that it depends on."""
TIMEOUT_SECONDS = 420


def blocks(kind: str, document: Path) -> list[str]:
    """Returns the code blocks of a document that follow `<!-- tested: KIND -->`."""
    return re.findall(rf"<!-- tested: {kind} -->\n```\w+\n(.*?)```", document.read_text(), flags=re.DOTALL)


def the_only(kind: str) -> str:
    (block,) = (block for document in DOCUMENTS for block in blocks(kind, document))
    return block


def commands_of(block: str) -> list[str]:
    """Returns a block's commands without comments, each on one line."""
    lines = block.replace("\\\n", " ").splitlines()
    commands = (" ".join(re.sub(r"(^|\s)#.*", "", line).split()) for line in lines)
    return [command for command in commands if command]


def launches() -> list[tuple[str, str]]:
    """Returns the name and the commands of each block, leaving out the commands of earlier blocks."""
    found, seen = [], {ENTER, *commands_of(the_only("plan"))}
    for document in DOCUMENTS:
        for number, block in enumerate(blocks("commands", document), 1):
            new = [command for command in commands_of(block) if command not in seen]
            seen.update(new)
            if new:
                found.append((f"{document.stem}-{number}", "\n".join(new)))
    return found


def shortened(command: str) -> str:
    """Returns a command that trains for one epoch if it would train for the default number, and any other as it is."""
    trains = re.search(r"src/train\.py|pushreduce (train|simulate)", command)
    return (
        command if not trains or re.search("--(epochs|help|evaluate)", command) else f"{command} --epochs 1"
    )


ENTER = "source .venv/bin/activate"
LAUNCHES = launches()


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Returns a directory that looks like the checkout, but has its own runs/ and its own `pushreduce`."""
    for name in ("src", "scripts", "hostfiles", "experiments", "examples"):
        (tmp_path / name).symlink_to(ROOT / name)
    (tmp_path / ".venv").symlink_to(sys.prefix)  # whichever environment this test runs in
    # The installed command names its interpreter by path, so it would bypass the warm start.
    (tmp_path / "warm").mkdir()
    command = tmp_path / "warm" / "pushreduce"
    command.write_text(
        "#!/usr/bin/env python\nfrom pushreduce.cli.main import main\n\nif __name__ == '__main__':\n    main()\n"
    )
    command.chmod(0o755)
    for launcher in ("torchrun", "horovodrun"):
        warm_launcher(launcher, tmp_path / "warm")
    return tmp_path


def run(commands: str, cwd: Path) -> str:
    """Runs shell commands until one fails, and returns their output.

    Python starts warm (see `warm_start.py`). After a timeout, all processes that the commands started are killed.
    """
    path = warm_path(cwd / "warm")
    process = subprocess.Popen(
        ["bash", "-euo", "pipefail", "-c", commands],
        cwd=cwd,
        env={**os.environ, "PATH": path, "PYTHON_EXEC": warm_interpreter_for_torchrun(cwd / "warm")},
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
        pytest.fail(f"the commands did not finish within {TIMEOUT_SECONDS} s:\n{output}")
    assert process.returncode == 0, output
    return output


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.stem)
def test_every_mark_has_its_block(document: Path):
    kinds = re.findall(r"<!-- tested: (\S+) -->", document.read_text())
    assert len(kinds) == sum(len(blocks(kind, document)) for kind in set(kinds))


def test_a_command_runs_once():
    commands = [command for _, block in LAUNCHES for command in block.splitlines()]
    assert len(commands) == len(set(commands)) >= 10


@pytest.mark.slow
@pytest.mark.parametrize("commands", [block for _, block in LAUNCHES], ids=[name for name, _ in LAUNCHES])
@pytest.mark.timeout(TIMEOUT_SECONDS + 30)
def test_commands_work_as_written(commands: str, checkout: Path):
    lines = [ENTER, f"PATH={checkout}/warm:$PATH", *map(shortened, commands.splitlines())]
    output = run("\n".join(lines), checkout)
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
def test_training_options_are_valid(document: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(ROOT)  # The commands name settings files by relative paths.
    for block in blocks("options", document):
        for command in commands_of(block):
            _, options = re.split(" (?:src/train.py|pushreduce train) ", f" {command} ")
            command_line.parse(options.split())


@pytest.mark.slow
def test_the_plan_prints_the_documented_recommendation(checkout: Path):
    texts = "\n".join(document.read_text() for document in DOCUMENTS)
    (shown,) = re.findall(r"```text\n(- .*?)```", texts, flags=re.DOTALL)
    output = run(the_only("plan"), checkout)
    assert " ".join(shown.split()) in " ".join(output.split())
    for name in ("plan.md", "plan.csv", "plan.png"):
        assert (checkout / name).stat().st_size > 0


def python_blocks_of_readme() -> list[str]:
    return re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), flags=re.DOTALL)


def test_the_hooks_line_in_the_readme_registers_it():
    line, _ = python_blocks_of_readme()
    model = Mock()
    exec(line, {"model": model, "pushreduce": pushreduce})
    state, hook = model.register_comm_hook.call_args.args
    assert (state.bits, hook) == ("auto", pushreduce.compression_hook)


def test_the_example_of_the_readme_trains(checkout: Path):
    _, example = python_blocks_of_readme()
    (checkout / "mine.py").write_text(f"""
import torch

torch.manual_seed(0)
model, inputs = torch.nn.Linear(4, 1), torch.randn(8, 4)
loader = torch.utils.data.DataLoader(inputs.repeat(20, 1), batch_size=8)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader))

def evaluate(model):
    return -model(inputs).square().mean()

def loss_of(batch):
    return model(batch).square().mean()

before = evaluate(model)
{example}
assert evaluate(model) > before
""")
    run("mpirun -np 2 python mine.py", checkout)


@pytest.mark.parametrize("kind", ["loop", "forecast"])
def test_the_loops_of_the_page_about_the_divided_step_train(kind: str, checkout: Path):
    """Each block continues the one before it, and the first defines `loss_of`."""
    page = ROOT / "docs" / "your_own_loop.md"
    (checkout / "mine.py").write_text(f"""
import itertools, math, os
import torch, pushreduce
from torch.nn.functional import cross_entropy
from torch.nn.utils import clip_grad_norm_

torch.manual_seed(0)
device, model, inputs = "cpu", torch.nn.Linear(4, 3), torch.randn(32, 4)
data = torch.utils.data.TensorDataset(inputs, inputs[:, :3].argmax(1))
loader = torch.utils.data.DataLoader(data, batch_size=8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
before = cross_entropy(model(inputs), data.tensors[1])

{blocks("loop", page)[0]}
{"".join(blocks(kind, page))}
assert loss_of(data.tensors) < before
""")
    run("mpirun -np 2 python mine.py", checkout)


@pytest.mark.slow
@pytest.mark.parametrize("num_ranks", [1, 2])
def test_the_example_trains(num_ranks: int, checkout: Path):
    example = the_only("script")
    assert len([line for line in example.splitlines() if line.strip()]) < 30
    (checkout / "mine.py").write_text(example)
    output = run(f"mpirun -np {num_ranks} python mine.py", checkout)
    (percent,) = re.findall(rf"consensus of {num_ranks} workers: ([\d.]+) % accuracy", output)
    assert float(percent) > 95


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.stem)
def test_named_files_commands_and_options_exist(document: Path):
    """Covers the commands that are not run, because they need other hosts, root or data."""
    text = document.read_text()
    for file in re.findall(r"\b(?:scripts|hostfiles)/[\w./]+\w", text):
        assert (ROOT / file).exists(), file

    lines = re.findall(r"`(pushreduce [^`]+)`", text)
    for block in re.findall(r"```bash\n(.*?)```", text, flags=re.DOTALL):
        lines += commands_of(block)
    are_run = {line for block in blocks("commands", document) for line in commands_of(block)}
    for line in lines:
        if line in are_run and re.search(r"--algorithm \S+\.py", line):  # The file adds its own options.
            continue
        # A command's options end where another command starts, or at "--".
        for call in re.split(r"(?:^| )pushreduce ", line.replace("python src/train.py", "pushreduce train"))[
            1:
        ]:
            name, *arguments = re.split(" -- | --$| python ", call)[0].split()
            if re.fullmatch("[a-z][a-z-]*", name):
                assert name in COMMANDS, line
                # The later options are the script's.
                if name == "run" and {"--hosts", "--ssh", "--ddp"} & set(arguments):
                    parser_of(name).parse_or_raise(arguments)
                    continue
                options = {each for each in arguments if each.startswith("--")}
                assert options <= visible_options(parser_of(name)), line


def test_the_documented_experiments_exist():
    """Covers the commands of the experiments, which take too long to run."""
    text = "\n".join(page.read_text() for page in [*DOCUMENTS, *ROOT.glob("experiments/**/*.md")])
    files = [f"{name.replace('.', '/')}.py" for name in re.findall(r"-m (experiments[\w.]+\w)", text)]
    files += re.findall(r"[ `](experiments/[\w./]+\w)", text)
    assert [name for name in files if not (ROOT / name).exists()] == []


def visible_options(parser: argparse.ArgumentParser) -> set[str]:
    """Returns the options that the help of a command and of its subcommands lists."""
    options = set()
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            options.update(*map(visible_options, action.choices.values()))
        elif action.help != argparse.SUPPRESS:
            options.update(action.option_strings)
    return options


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns the directory of the site. Strict mode fails the build on a broken link or reference."""
    directory = tmp_path_factory.mktemp("site")
    build = subprocess.run(
        [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(directory)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    assert build.returncode == 0, build.stdout + build.stderr
    return directory


@pytest.mark.slow
def test_the_site_lists_every_option_of_every_command(site: Path):
    page = (site / "docs" / "api" / "index.html").read_text()
    sections = re.split(r'<h2 id="([\w-]+)"', page)
    section_of = dict(zip(sections[1::2], sections[2::2], strict=True))
    for name in COMMANDS:
        listed = set(re.findall(r"<code>(--?[\w-]+)", section_of[f"pushreduce-{name}"]))
        assert visible_options(parser_of(name)) - {"-h", "--help"} <= listed, name
        assert f"<td><code>pushreduce {name}</code></td>" in page


@pytest.mark.slow
def test_the_site_lists_the_patches(site: Path):
    assert "sys:exit" in (site / "docs" / "design" / "index.html").read_text()


@pytest.mark.slow
def test_the_site_documents_the_public_api(site: Path):
    page = (site / "docs" / "api" / "index.html").read_text()
    assert [name for name in pushreduce.__all__ if f"pushreduce.{name}" not in page] == []


@pytest.mark.slow
def test_the_site_loads_nothing_from_the_network(site: Path):
    remote = re.compile(r'<(?:script|img|link)\b[^>]*\b(?:src|href)="((?:https?:)?//[^"]*)')
    pages = list(site.rglob("*.html"))
    assert len(pages) > len(DOCUMENTS)
    assert [address for page in pages for address in remote.findall(page.read_text())] == []


@pytest.mark.parametrize(
    "document",
    [*DOCUMENTS, *ROOT.glob("experiments/**/README.md")],
    ids=lambda path: str(path.relative_to(ROOT)),
)
def test_tables_match_the_experiments(document: Path):
    for source, table in re.findall(
        r"<!-- table: (\S+) -->\n(.*?)<!-- end of table -->", document.read_text(), flags=re.DOTALL
    ):
        assert table == (document.parent / source).read_text(), f"copy {source} into {document}"
