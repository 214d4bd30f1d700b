"""Checks that the links, anchors and file names in the documents exist."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

import pytest

from experiments.lasgd_paper.accuracy import analyse

ROOT = Path(__file__).resolve().parents[3]
DOCUMENTS = [
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "CHANGELOG.md",
    ROOT / "examples" / "README.md",
    ROOT / "scripts" / "README.md",
    ROOT / "tests" / "compatibility" / "README.md",
    *sorted(ROOT.glob("docs/*.md")),
    *sorted(ROOT.glob("experiments/**/README.md")),
]
SMALL_GPT = "slow_links/small_gpt/results.md"
RATIO = "slow_links/small_gpt/ratio.md"


def prose(document: Path) -> str:
    """Returns the text without code blocks and inline code, which cannot contain links."""
    return re.sub(r"`[^`\n]*`", "code", without_blocks(document))


def without_blocks(document: Path) -> str:
    return re.sub(r"^```.*?^```$", "", document.read_text(), flags=re.DOTALL | re.MULTILINE)


@cache
def anchors(document: Path) -> set[str]:
    """Returns the anchors that GitHub generates for the headings. It numbers the headings that repeat."""
    found: list[str] = []
    for heading in re.findall(r"^#{1,6} +(.+?) *$", without_blocks(document), flags=re.MULTILINE):
        heading = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).lower()
        found.append(re.sub(r"[^\w\- ]", "", heading).replace(" ", "-"))
    numbered = [
        name if (count := found[:index].count(name)) == 0 else f"{name}-{count}"
        for index, name in enumerate(found)
    ]
    return set(numbered)


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_and_anchors_exist(document: Path) -> None:
    missing = []
    for link in re.findall(r"\]\((?!https?:|mailto:)([^)\s]+)\)", prose(document)):
        path, _, anchor = link.partition("#")
        target = (document.parent / path).resolve() if path else document
        is_there = target.exists() and target.is_relative_to(ROOT)
        if not is_there or (anchor and anchor not in anchors(target)):
            missing.append(link)
    assert not missing, f"{document.relative_to(ROOT)}: no such file or heading"


def test_every_experiment_is_listed() -> None:
    experiments = ROOT / "experiments"
    listed = re.findall(r"\]\(([\w/]+)\)", (experiments / "README.md").read_text())
    folders = {str(path.parent.relative_to(experiments)) for path in experiments.glob("*/**/README.md")}
    assert folders <= set(listed)


def test_anchors_are_those_of_github(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# `a_b.py`: who, when?\n## Start\n```bash\n# no heading\n```\n## [Start](x.md)\n")
    assert anchors(page) == {"a_bpy-who-when", "start", "start-1"}


def test_named_python_files_exist() -> None:
    """Covers the file names in backticks, in the documents and in the docstrings of `src/`."""
    sources = [
        path
        for top in ("src", "scripts", "tests", "experiments", "examples")
        for path in ROOT.glob(f"{top}/**/*.py")
    ]
    paths = [f"/{path.relative_to(ROOT).as_posix()}" for path in sources]
    texts = {path: without_blocks(path) for path in DOCUMENTS}
    naming = [path for path in sources if path.is_relative_to(ROOT / "src") and ".py`" in path.read_text()]
    texts |= {path: "\n".join(docstrings(path)) for path in naming}
    missing = [
        f"{path.relative_to(ROOT)}: {name}"
        for path, text in texts.items()
        for name in re.findall(r"`([\w./]+\.py)`", text)
        if not any(each.endswith(f"/{name.lstrip('./')}") for each in paths)
        and f"<!-- tested: {name} -->" not in text  # The reader saves that file.
    ]
    assert not missing


def docstrings(path: Path) -> list[str]:
    nodes = ast.walk(ast.parse(path.read_text()))
    kinds = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    return [ast.get_docstring(node) or "" for node in nodes if isinstance(node, kinds)]


def test_the_experiments_page_has_the_published_accuracies_of_table_1() -> None:
    table = analyse.accuracies(analyse.read_results(analyse.FOLDER / "longer"))
    assert "| 32 |" in table
    assert table in (analyse.FOLDER / "README.md").read_text()


@pytest.mark.parametrize(
    ("page", "sentence", "table", "row", "column"),
    [
        ("README.md", "script **{:.2f} times as fast", SMALL_GPT, "pushreduce run", "Speed-up"),
        ("README.md", "medians of {:.0f} runs", SMALL_GPT, "pushreduce run", "Runs"),
        ("README.md", "float16 hook reached {:.2f}", SMALL_GPT, "DDP with float16 |", "Speed-up"),
        ("README.md", "and PowerSGD {:.2f} at", SMALL_GPT, "DDP with PowerSGD of rank 8", "Speed-up"),
        ("README.md", "hosts with {:.0f} Mbit/s", RATIO, "This job", "Link"),
    ],
)
def test_a_headline_figure_is_the_published_one(page, sentence, table, row, column) -> None:
    headings, _, *lines = (ROOT / "experiments" / table).read_text().splitlines()
    (line,) = (each for each in lines if each.startswith(f"| {row}"))
    cells = dict(zip(headings.split("|"), line.split("|"), strict=True))
    (cell,) = (cell for heading, cell in cells.items() if heading.strip().startswith(column))
    figure = float(cell.split()[0])
    assert sentence.format(figure) in (ROOT / page).read_text()


def test_every_script_is_listed() -> None:
    listed = re.findall(r"`(\S+)`", (ROOT / "scripts" / "README.md").read_text())
    assert {path.name for path in ROOT.glob("scripts/*") if path.is_file()} - set(listed) == {"README.md"}


def test_every_page_is_in_the_navigation_and_in_the_readme() -> None:
    pages = {f"docs/{path.name}" for path in ROOT.glob("docs/*.md")}
    for index in ("mkdocs.yml", "README.md"):
        assert set(re.findall(r"docs/\w+\.md", (ROOT / index).read_text())) == pages, index
