"""Builds a parallel corpus from the translated messages of programs. scripts/get_gettext_corpus.sh runs it.

    python -m experiments.harness.corpora.gettext_corpus PACKAGES DIRECTORY

PACKAGES/SPLIT/ holds Debian packages with German catalogues (.mo) and the two packages of LibreOffice's help, whose
paragraphs have the same numbers in both languages. The output is DIRECTORY/SPLIT.en and SPLIT.de, with one message or
paragraph per line, a README that lists the packages, and their licences. A pair is dropped if either of its sentences
is in an earlier split, so that the validation and test data are new to the model.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tarfile
from collections.abc import Iterable, Iterator
from pathlib import Path

import polib
from tqdm import tqdm

from pushreduce.cli.entry import clean_exit
from pushreduce.settings.atomic_file import write_atomically

SPLITS = ("train", "validation", "test")
_MIN_WORDS, _MAX_WORDS = 3, 60
_MAX_RATIO = 3
"""The largest ratio between the lengths of a message and its translation, in characters."""
_WANTED = re.compile(r"(/de/LC_MESSAGES/[^/]+|de_DE)\.mo$|/help/(en-US|de)/.*\.html$|/copyright$")
_NUMBERED = re.compile(r'<(p|h\d) id="((?:par|hd)_id\w+)"[^>]*>(.*?)</\1>', re.DOTALL)
_BLOCK = re.compile(r"</?(?:p|para|br|nl|li|ul|ol|qt|div|h\d|title|tr|td|table)\b[^<>]*>", re.IGNORECASE)
_TAG = re.compile(r"</?\w[^<>]*>")
_ENTITY = re.compile(r"&(?:#(\d+)|(amp|lt|gt|quot|apos|nbsp));")
_CHARACTERS = {"amp": "&", "lt": "<", "gt": ">", "quot": '"', "apos": "'", "nbsp": " "}
_MNEMONIC = re.compile(r"[_&~](?=[^\W_])")
_NAME = re.compile(r"[\w&~]+")
_ADDRESS = re.compile(r"\w@\w")
_README = """\
English and German messages of programs: line i of a file is the translation of line i of the other.

Taken from these packages of Debian by scripts/get_gettext_corpus.sh of pushreduce. The text belongs to its authors and
translators, under the licence of each package: see copyright/PACKAGE (gcc-12-locales: GPL-3).
"""


def main() -> None:
    packages, directory = (Path(argument) for argument in sys.argv[1:])
    with clean_exit("gettext_corpus"):
        write_corpus(packages, directory)


def write_corpus(packages: Path, directory: Path) -> None:
    """Writes the text of the packages in `packages` to `directory`, by split. The README is written last."""
    pairs = {}
    readme = _README
    for split in SPLITS:
        debs = sorted((packages / split).glob("*.deb"))
        readme += f"\n{split}\n"
        for deb in tqdm(debs, desc=split, unit=" packages", disable=None, leave=False):
            unpack(deb, packages / split)
            name, version, _ = deb.stem.split("_")
            readme += f"  {name} {version.replace('%3a', ':')}\n"
        pairs[split] = list(sentences(messages(packages / split)))
    (directory / "copyright").mkdir(parents=True, exist_ok=True)
    for licence in packages.glob("*/usr/share/doc/*/copyright"):
        write_atomically(directory / "copyright" / licence.parent.name, licence.read_bytes())
    for split, lines in unseen(pairs).items():
        for language, half in zip(("en", "de"), zip(*lines, strict=True), strict=True):
            write_atomically(
                directory / f"{split}.{language}", "".join(f"{line}\n" for line in half).encode()
            )
        words = sum(len(source.split()) for source, _ in lines)
        print(f"{split}: {len(lines):,} pairs, {words:,} English words")
    write_atomically(directory / "README", readme.encode())


def unpack(deb: Path, folder: Path) -> None:
    """Extracts the catalogues, help pages and licence of a package into `folder`, at the package's own paths.

    Raises:
        ValueError: if one of those paths leads out of `folder`.
    """
    with (
        subprocess.Popen(["dpkg-deb", "--fsys-tarfile", deb], stdout=subprocess.PIPE) as process,
        tarfile.open(fileobj=process.stdout, mode="r|") as archive,
    ):
        for member in archive:
            content = archive.extractfile(member) if member.isfile() else None
            if content is None or not _WANTED.search(member.name):
                continue
            # `extract` cannot check the path itself on Debian 12, whose Python has no filters for archives.
            target = (folder / member.name).resolve()
            if not target.is_relative_to(folder.resolve()):
                raise ValueError(
                    f"{deb.name} has the file {member.name} outside its own tree: "
                    "remove the package from scripts/get_gettext_corpus.sh"
                )
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(content.read())


def messages(folder: Path) -> Iterator[tuple[str, str]]:
    """Yields every unprocessed message and help paragraph that exists in both languages."""
    for path in sorted(folder.rglob("*.mo")):
        for entry in polib.mofile(str(path)):
            if entry.msgid_plural:
                yield entry.msgid, entry.msgstr_plural[0]
                yield entry.msgid_plural, entry.msgstr_plural[1]
            else:
                yield entry.msgid, entry.msgstr
    for path in sorted(folder.rglob("help/en-US/**/*.html")):
        translated = Path(str(path).replace("/help/en-US/", "/help/de/"))
        if translated.is_file():
            source, target = (
                numbered_paragraphs(page.read_text(encoding="utf-8")) for page in (path, translated)
            )
            yield from ((text, target[number]) for number, text in source.items() if number in target)


def numbered_paragraphs(page: str) -> dict[str, str]:
    """Returns a help page's paragraphs by number, except those in which scripts hide words for some programs."""
    return {number: text for _, number, text in _NUMBERED.findall(page) if "hidden=" not in text}


def sentences(pairs: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Yields the useful sentence pairs of translated messages, without markup and mnemonic markers."""
    for pair in pairs:
        source, target = (paragraphs(text) for text in pair)
        if len(source) != len(target):
            source, target = [" ".join(source)], [" ".join(target)]
        for english, german in zip(source, target, strict=True):
            cleaned = without_mnemonic(english, german), without_mnemonic(german, english)
            if is_useful(*cleaned):
                yield cleaned


def paragraphs(text: str) -> list[str]:
    """Returns each paragraph as one line without markup. A <name> without a closing tag is a placeholder and stays."""
    if "</" in text or _BLOCK.search(text):
        text = _TAG.sub("", _BLOCK.sub("\n\n", text))
    text = _ENTITY.sub(lambda found: chr(int(found[1])) if found[1] else _CHARACTERS[found[2]], text)
    return [" ".join(part.split()) for part in re.split(r"\n\s*\n", text.strip())]


def without_mnemonic(text: str, other: str) -> str:
    """Removes a mnemonic marker, as in E_xit. A technical_name stays, because it occurs in both languages."""
    marks = list(_MNEMONIC.finditer(text))
    if len(marks) != 1:
        return text
    at = marks[0].start()
    name = next(found for found in _NAME.finditer(text) if found.end() > at)
    if name.start() < at and name[0] in _NAME.findall(other):
        return text
    return text[:at] + text[at + 1 :]


def is_useful(source: str, target: str) -> bool:
    """Returns whether a pair is sentence-like, consists mostly of letters, is translated and has no e-mail address."""
    shorter, longer = sorted((len(source), len(target)))
    return (
        _MIN_WORDS <= len(source.split()) <= _MAX_WORDS
        and len(target.split()) <= _MAX_WORDS
        and longer <= _MAX_RATIO * shorter
        and all(2 * sum(map(str.isalpha, half)) > len(half.replace(" ", "")) for half in (source, target))
        and source.casefold() != target.casefold()
        and not _ADDRESS.search(f"{source} {target}")
    )


def unseen(splits: dict[str, list[tuple[str, str]]]) -> dict[str, list[tuple[str, str]]]:
    """Keeps each source sentence once, and drops pairs that share a sentence with an earlier split."""
    earlier: set[str] = set()
    result = {}
    for split, pairs in splits.items():
        kept = {_key(source): (source, target) for source, target in pairs}
        result[split] = [pair for pair in kept.values() if earlier.isdisjoint(map(_key, pair))]
        earlier.update(_key(half) for pair in result[split] for half in pair)
    return result


def _key(sentence: str) -> str:
    """Returns a key that ignores case, digits and punctuation."""
    return " ".join(re.findall(r"[^\W\d_]+", sentence.casefold()))


if __name__ == "__main__":
    main()
