"""What `run --ssh` fetches from outside the working directory, with real helpers and real scripts."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace
from test_ssh_results import job_on

from pushreduce.run.ssh import named_paths
from pushreduce.run.ssh.selection import Selection
from pushreduce.run.trainers import with_startup_folder
from pushreduce.run.trainers.write_log import LOG_VARIABLE, WORK_VARIABLE, Entry, WriteLog

__all__ = ["job_on"]
PRELUDE = """
import os, shutil, sqlite3, subprocess, sys, tempfile
from pathlib import Path
volume = Path(sys.argv[1])
def save(path, text="result"):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)
"""


@pytest.fixture
def volume(tmp_path):
    (tmp_path / "volume").mkdir()
    return tmp_path / "volume"


def log_of(job, index=0):
    return WriteLog(Path(job.hosts[index].facts.folder, "agent/writes", job.start.start_id))


def run_script(job, volume, source, index=0, **variables):
    """Runs a script on a host, with the variables that the helper gives it."""
    work = Path(job.hosts[index].facts.folder, "work")
    log = log_of(job, index)
    log.begin()
    variables |= {LOG_VARIABLE: str(log.path), WORK_VARIABLE: str(work)}
    command = [sys.executable, "-c", PRELUDE + source, volume]
    subprocess.run(command, cwd=work, env=with_startup_folder(os.environ | variables), check=True)


def fetched(volume, host="a"):
    root = Path(f"from-{host}{volume}")
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def test_the_files_of_the_script_and_its_children_come_but_not_those_of_others(job_on, volume):
    for name in ("read", "opened", "appended", "of_other"):
        (volume / name).write_text("old")
    job = job_on("a")
    source = """
save(volume / "deep/plain")
save(volume / "deleted"); os.remove(volume / "deleted")
(volume / "read").read_text(); open(volume / "opened", "r+").close()
with open(volume / "appended", "a") as file: file.write("er")
save("inside"); os.link("inside", volume / "linked")
os.symlink(volume, "link"); save("link/through_link"); os.remove("link")
folder = tempfile.mkdtemp(dir=volume); save(f"{folder}/model"); os.rename(folder, volume / "renamed")
sqlite3.connect(volume / "study.db").execute("create table trials (loss)")
subprocess.run([sys.executable, "-c", f"open('{volume}/of_child', 'w').close()"])
subprocess.run(["cp", "inside", volume / "copied"])
os.system(f"cp -r {volume}/deep '{volume}/by shell'")
os.chdir(volume); open("relative", "w").close()
"""
    run_script(job, volume, source)
    (volume / "of_other").write_text("new")
    # The script has asked for this folder too, so the other program's file is in doubt.
    job.results.fetch(job.start)
    texts = fetched(volume)
    results = ["deep/plain", "linked", "through_link", "renamed/model", "copied", "by shell/plain"]
    assert texts.keys() == {*results, "appended", "study.db", "of_child", "relative"}
    assert {texts[name] for name in results} == {b"result"}
    assert texts["appended"] == b"older"
    assert job.results.left_on_hosts == [f"a:{volume}/of_other"]
    assert list(Selection().listing().files) == ["inside"]


def test_another_programs_file_beside_a_result_is_neither_fetched_nor_missed(job_on, volume):
    job = job_on("a")
    run_script(job, volume, "(volume / 'model').write_text('result')")
    (volume / "of_other").write_text("new")
    job.results.fetch(job.start)
    assert fetched(volume) == {"model": b"result"}
    assert job.results.left_on_hosts == []


@pytest.mark.slow
def test_writers_in_compiled_code_are_seen_even_after_the_ranks_have_shut_down(job_on, volume):
    job = job_on("a")
    source = """
import pyarrow.parquet, safetensors.torch, torch
from pushreduce import patches
patches.undo_all()
torch.save(1, volume / "model.pt")
safetensors.torch.save_file({"weight": torch.ones(1)}, filename=volume / "model.safetensors")
pyarrow.parquet.write_table(pyarrow.table({"loss": [1]}), str(volume / "rows.parquet"))
"""
    run_script(job, volume, source)
    job.results.fetch(job.start)
    assert fetched(volume) == {name: (volume / name).read_bytes() for name in os.listdir(volume)}
    assert len(fetched(volume)) == 3


def test_a_file_that_h5py_writes_comes_but_not_one_that_it_reads(job_on, volume):
    h5py = pytest.importorskip("h5py")
    h5py.File(volume / "data.h5", "w").close()
    job = job_on("a")
    source = "import h5py; h5py.File(volume / 'data.h5').close(); h5py.File(volume / 'model.h5', 'w').close()"
    run_script(job, volume, source)
    job.results.fetch(job.start)
    assert fetched(volume).keys() == {"model.h5"}


@pytest.mark.slow
def test_exported_models_are_seen_and_a_compiled_function_may_save(job_on, volume):
    job = job_on("a")
    source = """
import torch
model, inputs = torch.nn.Linear(1, 1), (torch.ones(1),)
if hasattr(torch.jit, "script"):  # torch 2.16 has removed TorchScript's compiler.
    torch.jit.save(torch.jit.trace(model, inputs), volume / "traced.pt")
    torch.jit.script(model).save(volume / "scripted.pt")
torch.export.save(torch.export.export(model, inputs), volume / "exported.pt2")
torch.compile(lambda tensor: torch.save(tensor + 1, volume / "compiled.pt"), backend="eager")(*inputs)
"""
    run_script(job, volume, source)
    job.results.fetch(job.start)
    assert (
        fetched(volume).keys()
        == {path.name for path in volume.glob("*.pt*")}
        >= {"exported.pt2", "compiled.pt"}
    )
    assert job.results.left_on_hosts == []


def test_caches_temporary_files_and_credentials_stay(job_on, volume):
    job = job_on("a")
    source = """
os.environ["TRITON_CACHE_DIR"] = str(volume / "kernels")
for name in ["kernels/x", "hub/x", "token", ".cache/x", "any/models--gpt2/x", "tagged/CACHEDIR.TAG", "tagged/x",
             "venv/pyvenv.cfg.tmp", "out/model.lock", ".netrc", ".ssh/config", ".config/gh/hosts.yml", "out/model"]:
    save(volume / name)
save(volume / "out/notes", "hf_" + 2 * "AbCdEfGhIjKlMnOpQ")
save(tempfile.mkstemp()[1]); save(tempfile.mkdtemp() + "/x")
"""
    run_script(job, volume, source, HF_HOME=str(volume), TMPDIR=str(volume))
    job.results.fetch(job.start)
    assert fetched(volume) == {"out/model": b"result"}
    assert sorted(os.listdir("from-a")) == [".pushreduce-fetched", volume.parts[1]]
    assert job.results.left_on_hosts == [f"a:{volume}/out/notes"]


def test_equal_files_come_once_and_a_later_job_replaces_only_unedited_ones(job_on, volume):
    first = job_on("a,b")
    for index in range(2):
        run_script(first, volume, f"save(volume / 'model'); save(volume / 'rank{index}')", index)
    first.results.fetch(first.start)
    assert fetched(volume).keys() == {"model", "rank0"}
    assert fetched(volume, "b").keys() == {"rank1"}
    assert first.results.left_on_hosts == []
    Path(f"from-a{volume}/rank0").write_text("mine")
    second = job_on("a")
    run_script(second, volume, "save(volume / 'model', 'new'); save(volume / 'rank0', 'new')")
    second.results.fetch(second.start)
    assert fetched(volume) == {"model": b"new", "rank0": b"mine", "rank0.from-a": b"new"}


def test_a_file_that_localhost_has_in_its_own_home_does_not_come_again(job_on, volume, monkeypatch):
    monkeypatch.setenv("HOME", str(volume))
    job = job_on("localhost,b")
    home_of_b = volume.parent
    run_script(job, home_of_b, "(volume / 'equal').write_text('1'); (volume / 'other').write_text('1')", 1)
    (volume / "equal").write_text("1")
    (volume / "other").write_text("0")
    job.results.fetch(job.start)
    assert fetched(home_of_b, "b") == {"other": b"1"}


def test_a_log_outlasts_a_cut_line_and_a_restart_and_leaves_the_users_folder_alone(job_on, volume):
    Path("from-a").mkdir()
    job = job_on("a")
    (volume / "model").write_text("result")
    (volume / "broken").symlink_to("x" * 300)
    log = log_of(job)
    log.begin()
    log.path.write_text('\n["file", "/cut')
    for entry in (Entry("file", f"{volume}/model"), Entry("argument", str(volume))):
        log.add(entry)
    log.begin()
    job.results.fetch(job.start)
    assert fetched(volume, "a_") == {"model": b"result"}
    assert os.listdir("from-a") == []


def test_a_disk_that_is_too_full_for_the_log_is_named(job_on):
    job = job_on("a")
    log = log_of(job)
    log.begin()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "open", lambda *_: open("/dev/full", "wb"))  # noqa: SIM115
        log.add(Entry("file", "/model"))
    job.results.fetch(job.start)
    (place,) = job.results.left_on_hosts
    assert "too full to note them" in place


def test_a_path_that_is_not_in_its_plain_form_is_not_fetched(job_on, volume, monkeypatch):
    job = job_on("a")
    answer = {
        "files": {"/../escaped": [[1, 1, 1], ""], "x": [[1, 1, 1], ""]},
        "doubtful": [],
        "is_complete": True,
    }
    connection = job.hosts[0].connection
    ask = connection.ask
    monkeypatch.setattr(
        connection,
        "ask",
        lambda name, *rest, **more: answer if name == "written_outside" else ask(name, *rest, **more),
    )
    job.results.fetch(job.start)
    assert sorted(os.listdir()) == [".pushreduce", "from-a"]
    assert len(job.results.left_on_hosts) == 2


def test_an_unseen_file_in_a_folder_that_only_the_code_names_is_said_to_remain(job_on, volume):
    Path("train.py").write_text(f'''write(f"{volume}/epoch{{epoch}}.h5", root + "/data", "/dev/null")''')
    paths = named_paths.in_code(["train.py"])
    assert paths == (str(volume),)
    job = job_on("a")
    run_script(job, volume, "")
    (volume / "epoch1.h5").write_text("result")
    job.results.fetch(replace(job.start, outside_paths=paths))
    assert job.results.left_on_hosts == [f"a:{volume}/epoch1.h5"]


def test_whatever_writes_into_the_jobs_folder_its_files_come(job_on):
    job = job_on("a,b")
    folder = Path(job.hosts[0].facts.folder)
    run_script(job, folder, "")
    # No log and no script names these paths, as if compiled code had computed them.
    for path in (folder / "out/model.bin", folder.parent / "scores.bin"):
        path.parent.mkdir(exist_ok=True)
        path.write_text("result")
    job.write(0, {"../dependencies/agent/module.py": "ours"})
    job.write(1, {"inside": "result"})
    job.results.fetch(job.start)
    assert fetched(folder.parent) == {f"{folder.name}/out/model.bin": b"result", "scores.bin": b"result"}
    assert fetched(folder.parent, "b") == {}
    assert job.results.left_on_hosts == []
