"""Tests that the gettext corpus has no markup or mnemonic markers, and that its splits share no sentence."""

from __future__ import annotations

import io
import shutil
import tarfile
from pathlib import Path

import polib
import pytest
from hypothesis import given
from hypothesis import strategies as st

from experiments.harness.corpora.gettext_corpus import SPLITS, messages, sentences, unpack, unseen

needs_dpkg = pytest.mark.skipif(shutil.which("dpkg-deb") is None, reason="not installed: dpkg")


@pytest.mark.parametrize(
    ("message", "cleaned"),
    [
        (("E_xit this program", "Programm _beenden"), ("Exit this program", "Programm beenden")),
        (("&Save the file", "Die Datei &speichern"), ("Save the file", "Die Datei speichern")),
        (("bad value of max_size", "max_size hat keinen guten Wert"), None),
        (("Research & Development office", "Büro für Forschung & Entwicklung"), None),
        (
            ("<p>Open <b>%s</b> &amp; read it</p>", "<p>Öffnen und lesen von <b>%s</b></p>"),
            ("Open %s & read it", "Öffnen und lesen von %s"),
        ),
        (
            ("no <file> was given\n", "es wurde keine <Datei> angegeben\n"),
            ("no <file> was given", "es wurde keine <Datei> angegeben"),
        ),
        (
            ("a message on\n  two lines", "eine Meldung\nin zwei Zeilen"),
            ("a message on two lines", "eine Meldung in zwei Zeilen"),
        ),
    ],
)
def test_a_message_becomes_a_sentence(message: tuple[str, str], cleaned: tuple[str, str] | None) -> None:
    assert list(sentences([message])) == [cleaned or message]


@pytest.mark.parametrize(
    "message",
    [
        ("<b>%s</b>: %d/%d", "<b>%s</b>: %d von %d"),
        ("Save file", "Datei speichern"),
        ("is not translated at all", "is not translated at all"),
        ("write to one@example.org now", "jetzt an one@example.org schreiben"),
        ("one two three", "a word " * 40),
    ],
)
def test_useless_messages_are_dropped(message: tuple[str, str]) -> None:
    assert list(sentences([message])) == []


def test_paragraphs_are_pairs_of_their_own() -> None:
    message = ("The first is here.\n\nThe second is there.", "Der erste ist hier.\n\nDer zweite ist dort.")
    assert list(sentences([message])) == [
        ("The first is here.", "Der erste ist hier."),
        ("The second is there.", "Der zweite ist dort."),
    ]


def test_catalogues_and_help_are_read_in_both_languages(tmp_path: Path) -> None:
    catalogue = polib.MOFile()
    catalogue.metadata = {"Content-Type": "text/plain; charset=UTF-8"}
    catalogue.append(polib.POEntry(msgid="Öffnen", msgstr="auf", msgctxt="x"))
    catalogue.append(
        polib.POEntry(
            msgid="%d file", msgid_plural="%d files", msgstr_plural={0: "%d Datei", 1: "%d Dateien"}
        )
    )
    catalogue.save(str(tmp_path / "program.mo"))
    for language, paragraph in (("en-US", "Click there."), ("de", "Klicken Sie dorthin.")):
        (tmp_path / "help" / language / "text").mkdir(parents=True)
        (tmp_path / "help" / language / "text" / "page.html").write_text(
            f'<p id="par_id31" class="x">{paragraph}</p><p id="par_id32"><span hidden="true">A</span>B</p>'
            f'<p id="par_id_{language.lower().replace("-", "")}">only here</p>'
        )
    assert sorted(messages(tmp_path)) == [
        ("%d file", "%d Datei"),
        ("%d files", "%d Dateien"),
        ("Click there.", "Klicken Sie dorthin."),
        ("Öffnen", "auf"),
    ]


words = st.sampled_from(["one", "One!", "two", "two 2", "three", "drei", "four"])


@given(st.lists(st.lists(st.tuples(words, words)), min_size=3, max_size=3))
def test_no_sentence_is_in_two_splits(pairs: list[list[tuple[str, str]]]) -> None:
    splits = unseen(dict(zip(SPLITS, pairs, strict=True)))
    keys = [{half.casefold().rstrip("! 2") for pair in split for half in pair} for split in splits.values()]
    assert sum(map(len, keys)) == len(set().union(*keys))
    for split, given_pairs in zip(splits.values(), pairs, strict=True):
        assert set(split) <= set(given_pairs)
        assert len({source.casefold().rstrip("! 2") for source, _ in split}) == len(split)
    assert len(splits["train"]) == len({source.casefold().rstrip("! 2") for source, _ in pairs[0]})


def tar_of(files: dict[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return packed.getvalue()


def write_package(path: Path, files: dict[str, bytes]) -> None:
    """Writes a Debian package, which is an `ar` archive of three members."""
    members = {"debian-binary": b"2.0\n", "control.tar": tar_of({}), "data.tar": tar_of(files)}
    with path.open("wb") as package:
        package.write(b"!<arch>\n")
        for name, content in members.items():
            header = f"{name:16}{0:<12}{0:<6}{0:<6}{100644:<8}{len(content):<10}`\n"
            package.write(header.encode())
            package.write(content)


@needs_dpkg
def test_only_the_wanted_files_of_a_package_are_unpacked(tmp_path: Path) -> None:
    wanted = {"usr/share/locale/de/LC_MESSAGES/a.mo": b"German", "usr/share/doc/a/copyright": b"GPL"}
    others = {"usr/share/locale/fr/LC_MESSAGES/a.mo": b"French", "usr/bin/a": b"program"}
    write_package(tmp_path / "a.deb", {f"./{name}": content for name, content in (wanted | others).items()})
    folder = tmp_path / "unpacked"
    unpack(tmp_path / "a.deb", folder)
    files = [path for path in folder.rglob("*") if path.is_file()]
    assert {str(path.relative_to(folder)): path.read_bytes() for path in files} == wanted


@needs_dpkg
def test_a_package_cannot_write_outside_its_folder(tmp_path: Path) -> None:
    write_package(tmp_path / "a.deb", {"../copyright": b"GPL"})
    with pytest.raises(ValueError, match="outside its own tree"):
        unpack(tmp_path / "a.deb", tmp_path / "unpacked")
    assert not (tmp_path / "copyright").exists()
