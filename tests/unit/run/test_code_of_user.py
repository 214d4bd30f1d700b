"""Which of a host's files would change what the user's scripts do."""

import site
from pathlib import Path

import pytest

from pushreduce.run.directory.places import would_change_code

OF_USER = [
    "utils.py",
    "run.sh",
    "scripts/evaluate.py",
    "notebooks/plot.ipynb",
    "src/package/__init__.py",
    "models/__init__.py",
    "models/modeling_mine.py",
]


def write(name, text=""):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in OF_USER:
        write(name)


@pytest.mark.parametrize("has_folder", [False, True])
@pytest.mark.parametrize(
    "name",
    [
        *OF_USER,
        *["csv.py", "csv.pyc", "CSV.PY", "utils.cpython-314-x86_64-linux-gnu.so", "sitecustomize.py"],
        *["utils/__init__.py", "json/__init__.pyc", "scripts/__init__.py", "scripts/csv/__init__.py"],
        *[
            "scripts/helper.py",
            "notebooks/csv.py",
            "src/csv.py",
            "src/package/plugin.py",
            "models/modeling_new.py",
        ],
        *["out/conftest.py", "out/__pycache__/x.pyc", "lib/site-packages/added.pth"],
    ],
)
def test_code_and_files_that_it_would_import_are_refused(name, has_folder):
    if has_folder:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
    assert would_change_code(name)


@pytest.mark.parametrize(
    "name", ["model.pth", "scripts/model.pth", "submit.sh", "work_dirs/x/cfg.py", "scripts/out/modeling_x.py"]
)
def test_other_files_pass(name):
    assert not would_change_code(name)


def test_a_saved_models_files_pass_one_by_one_and_again():
    for name in 2 * ["out/network.py", "out/utils.py", "out/config.json", "out/layers/__init__.py"]:
        assert not would_change_code(name)
        write(name)


@pytest.mark.parametrize("earlier", [["modeling_x.py"], ["network.py", "config.json"]])
def test_an_earlier_models_folder_takes_further_code_unless_that_hides_a_module(earlier):
    for name in earlier:
        write(f"out/{name}", '{"auto_map": {}}')
    assert not would_change_code("out/configuration_x.py")
    assert would_change_code("out/csv.py")
    assert would_change_code("out/utils.py")


def test_the_results_of_an_earlier_job_are_not_the_users_code():
    write("work_dirs/x/cfg.py")
    for name in ("work_dirs/x/cfg.py", "work_dirs/x/other.py"):
        assert would_change_code(name)
        assert not would_change_code(name, lambda name: name == "work_dirs/x/cfg.py")


def test_folders_that_python_searches_take_no_code(tmp_path, monkeypatch):
    write("installed/company/tools/__init__.py")
    monkeypatch.syspath_prepend(tmp_path / "installed")
    monkeypatch.syspath_prepend(tmp_path / "empty")
    monkeypatch.setattr(site, "USER_SITE", str(tmp_path / "own"))
    assert all(map(would_change_code, ["company/tools/__init__.py", "empty/csv.py", "own/added.pth"]))
