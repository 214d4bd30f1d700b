"""The paths that an error may name."""

import pytest

from pushreduce.communication.runtime.local_files import missing_in


@pytest.mark.parametrize(
    ("error", "name"),
    [
        ("FileNotFoundError: [Errno 2] No such file or directory: 'my best'", "sub/my best"),
        ("OSError: out is not a local folder and is not a valid model identifier", "sub/out"),
        ("OSError: Error no file named model.bin found in directory out.", "sub/out"),
        ("AssertionError: ../runs/best.pt is missing", "runs/best.pt"),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'parts/tmp1/1.pkl'", "sub/parts/tmp1"),
    ],
)
def test_a_path_is_found_from_the_scripts_directory(tmp_path, monkeypatch, error, name):
    monkeypatch.chdir(tmp_path)
    assert name in missing_in(error, str(tmp_path / "sub"))


@pytest.mark.parametrize(
    "error",
    ["KeyError: 'outputs'", "No module named 'wandb'", '  File "a/b.py"\n    open("c.txt")\nValueError'],
)
def test_other_words_are_no_paths(tmp_path, error):
    assert missing_in(error, str(tmp_path)) == []
