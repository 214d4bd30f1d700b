"""A missing optional dependency gives one line with an install command that works without PyPI."""

from __future__ import annotations

import importlib.metadata
import json
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from pushreduce.settings.error_text import MissingExtraError, explain_missing_extras, install_command


def test_a_missing_extra_is_both_an_import_error_and_bad_input(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "sentencepiece", None)
    message = r"^the optional package sentencepiece is not installed; install it with: pip .*\[text\].*$"
    with pytest.raises(MissingExtraError, match=message) as raised, explain_missing_extras():
        import_module("sentencepiece")
    assert isinstance(raised.value, ImportError)
    assert isinstance(raised.value, ValueError)


@pytest.mark.slow
def test_fine_tuning_needs_only_its_own_extra() -> None:
    program = (
        "import sys\n"
        "sys.modules.update(sentencepiece=None, sacrebleu=None, torchvision=None, lightning=None)\n"
        "import pushreduce.workloads.fine_tuning.workload\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=240)


def test_other_missing_modules_are_not_reported_as_extras() -> None:
    with pytest.raises(ModuleNotFoundError) as raised, explain_missing_extras():
        import_module("no_such_module")
    assert not isinstance(raised.value, MissingExtraError)


@pytest.mark.parametrize(
    ("origin", "command"),
    [
        ({"url": "file:///my%20code", "dir_info": {}}, "pip install '/my code[text]'"),
        ({"url": "file:///code", "dir_info": {"editable": True}}, "pip install -e '/code[text]'"),
        ({"url": "file:///p.whl", "archive_info": {}}, "pip install 'pushreduce[text] @ file:///p.whl'"),
        (
            {"url": "file:///code", "vcs_info": {"vcs": "git", "commit_id": "abc"}},
            "pip install 'pushreduce[text] @ git+file:///code@abc'",
        ),
        (None, "pip install '.[text]' (in a checkout of pushreduce)"),
    ],
)
def test_the_command_names_the_origin_of_the_installation(
    origin: dict[str, Any] | None, command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if origin is not None:
        (tmp_path / "direct_url.json").write_text(json.dumps(origin))
    installed = [importlib.metadata.Distribution.at(tmp_path)]
    monkeypatch.setattr(importlib.metadata, "distributions", lambda name: installed)
    assert install_command("text") == command
