"""MkDocs hook that publishes the documents at their repository paths, together with the files that they link to.

The documents use relative links, which work in a view of the repository. The site keeps them working without knowing a
repository URL. A linked Markdown file becomes a page, a linked text file becomes a page that shows its source, a linked
directory becomes its README or a listing, and any other file is copied.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from pymdownx.slugs import slugify

ROOT = Path(__file__).resolve().parents[2]
SOURCE_LANGUAGES = {
    ".py": "python",
    ".sh": "bash",
    ".yaml": "yaml",
    ".yml": "yaml",
    ".cff": "yaml",
    "": "text",
}
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"
CODE_BLOCK = re.compile(r"(^```.*?^```$)", re.DOTALL | re.MULTILINE)
RELATIVE_LINK = re.compile(r"\]\((?![a-z]+:|#)([^)#\s]+)(#[^)\s]*)?\)")
TEST_MARK = re.compile(r"^<!-- (?:tested: .*|table: .*|parsed: .*|end of table) -->$", re.MULTILINE)


def on_config(config: MkDocsConfig) -> None:
    """Makes the anchors of headings equal to GitHub's."""
    config.mdx_configs["toc"]["slugify"] = slugify(case="lower")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Replaces the pages of docs/ by all documents, and adds every file that they link to."""
    for file in files.documentation_pages():
        files.remove(file)
    pending = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
    published = set()
    while pending:
        path = pending.pop()
        if path not in published:
            published.add(path)
            files.append(_site_file(path, config, pending))
    return files


def _site_file(path: Path, config: MkDocsConfig, linked: list[Path]) -> File:
    """Returns the page or the copy that represents `path`, and appends the paths that it links to to `linked`."""
    name = path.relative_to(ROOT).as_posix()
    if path.is_dir():
        entries = sorted(each for each in path.iterdir() if not each.name.startswith((".", "__pycache__")))
        listing = "".join(f"- `{each.name}{'/' if each.is_dir() else ''}`\n" for each in entries)
        content = f"{NOT_SEARCHED}# `{name}/`\n\nThis directory of the repository contains:\n\n{listing}"
    elif path.suffix == ".md":
        content = _convert(path, linked)
    elif path.suffix in SOURCE_LANGUAGES:
        source = f"`````{SOURCE_LANGUAGES[path.suffix]}\n{path.read_text()}\n`````\n"
        content = f"{NOT_SEARCHED}# `{name}`\n\n{source}"
    else:
        return File.generated(config, name, abs_src_path=str(path))
    return File.generated(config, _site_path(path), content=content)


def _site_path(path: Path) -> str:
    name = path.relative_to(ROOT).as_posix()
    if path.is_dir():
        return f"{name}/README.md"
    return f"{name}.md" if path.suffix in SOURCE_LANGUAGES else name


def _convert(document: Path, linked: list[Path]) -> str:
    """Returns a document's Markdown with links to the site's paths, and appends their targets to `linked`."""

    def relink(match: re.Match[str]) -> str:
        target = (document.parent / match[1]).resolve()
        if not target.exists():
            return match[0]  # MkDocs reports the broken link.
        if (target / "README.md").is_file():
            target /= "README.md"
        linked.append(target)
        link = posixpath.relpath(_site_path(target), document.parent.relative_to(ROOT).as_posix())
        return f"]({link}{match[2] or ''})"

    # Python-Markdown needs an empty line around a table, so an empty line takes the place of each mark.
    parts = CODE_BLOCK.split(TEST_MARK.sub("", document.read_text()))
    parts[::2] = [RELATIVE_LINK.sub(relink, prose) for prose in parts[::2]]
    text = "".join(parts)
    if text.startswith("# "):
        return text
    # A generated table has no heading of its own.
    return f"# `{document.relative_to(ROOT).as_posix()}`\n\n{text}"
