"""Horovod is built only if every edit to its source applies."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from pushreduce.research.cluster.horovod_build import edits as horovod_edits


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """A source tree in which every edit's text occurs once."""
    for edit in horovod_edits.edits("2.14.1", gpu=False):
        path = tmp_path / edit.path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text((path.read_text() if path.exists() else "") + edit.old + "\n")
    return tmp_path


def apply_all(source: Path) -> None:
    horovod_edits.apply(source, horovod_edits.edits("2.14.1", gpu=False))


@pytest.mark.parametrize(
    ("torch_version", "standard"),
    [("2.13.0+cpu", 17), ("2.14.1", 20), ("3.0", 20)],
)
def test_the_standard_follows_torch(torch_version: str, standard: int) -> None:
    assert horovod_edits.cxx_standard(torch_version) == standard


def test_all_edits_apply_together(source: Path) -> None:
    apply_all(source)
    for edit in horovod_edits.edits("2.14.1", gpu=False):
        assert edit.new in (source / edit.path).read_text()


def test_a_second_time_is_refused(source: Path) -> None:
    apply_all(source)
    with pytest.raises(ValueError, match="occurs 0 times instead of once"):
        apply_all(source)


def test_every_missing_or_repeated_text_is_refused_and_named(source: Path) -> None:
    edits = horovod_edits.edits("2.14.1", gpu=False)
    original = {edit.path: (source / edit.path).read_text() for edit in edits}
    for edit in edits:
        for wrong in ("", edit.old + "\n" + edit.old):
            for path, text in original.items():
                (source / path).write_text(text)
            (source / edit.path).write_text(original[edit.path].replace(edit.old, wrong))
            with pytest.raises(ValueError, match=edit.path):
                horovod_edits.apply(source, edits)


def test_a_cpu_build_does_not_enable_an_installed_cuda_compiler(source: Path) -> None:
    """CMake would try that compiler, and fail if it rejects the C++ compiler."""
    path, call = source / "CMakeLists.txt", "enable_language(CUDA)"
    # The fixture has only the texts that the edits name, but Horovod's file always has this call.
    path.write_text(path.read_text().replace(call, "") + call)
    apply_all(source)
    assert call not in path.read_text()


def test_gpu_builds_keep_cuda() -> None:
    without, with_gpu = horovod_edits.edits("2.14.1", gpu=False), horovod_edits.edits("2.14.1", gpu=True)
    assert set(without) - set(with_gpu) == {edit for edit in without if "CUDA" in edit.old}


def test_the_fingerprint_follows_the_replacements_and_not_the_reasons() -> None:
    edit = horovod_edits.Edit("path", "old", "new", "why")
    original = horovod_edits.fingerprint([edit])
    assert horovod_edits.fingerprint([replace(edit, why="reworded")]) == original
    for field in ("path", "old", "new"):
        assert horovod_edits.fingerprint([replace(edit, **{field: "changed"})]) != original
