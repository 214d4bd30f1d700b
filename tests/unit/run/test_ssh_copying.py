"""The files of `run --ssh`, between a working directory and a real helper on this machine."""

import os
import shutil
from pathlib import Path

import pytest
from made_up_secrets import PRIVATE_KEY, TOKEN

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.directory.ignore_file import IGNORE_FILE
from pushreduce.run.directory.places import may_be_result
from pushreduce.run.ssh import copying, ledger, named_paths, selection
from pushreduce.run.ssh.copying import Download, Upload
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.helper.files import stamp_of, stamps_below
from pushreduce.run.ssh.host import Host
from pushreduce.run.ssh.selection import Selection
from pushreduce.run.ssh.targets import parse_targets

DISPLAY = Display(["localhost"])
THERE = Path(".pushreduce/ssh/localhost/work")


@pytest.fixture
def host(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    with ledger.opened() as opened:
        host = Host(parse_targets("localhost")[0], opened, tmp_path / "private")
        host.connect()
        yield host
        host.connection.close()


def write(texts, root=Path()):
    for name, text in texts.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def copy(host, max_bytes=1e9):
    """Returns the files that have been written on the host."""
    before = stamps_below(THERE)
    upload = Upload(host, Selection(), Selection().listing())
    upload.check_size(max_bytes)
    upload.make_room(DISPLAY)
    upload.send(DISPLAY)
    return {name for name, stamp in stamps_below(THERE).items() if stamp != before.get(name)}


def test_data_is_copied_but_no_secret_environment_or_cache(host):
    wanted = {".gitignore": "data", "data/a 'b';\n.txt": "1", "env/gym.py": "", os.fsdecode(b"caf\xe9"): ""}
    left = [
        ".git/config",
        ".env",
        "a/.env.local",
        "py/pyvenv.cfg",
        "py/x",
        "conda/conda-meta/x",
        "__pycache__/x",
    ]
    write(wanted | dict.fromkeys(left, "") | {"deploy": PRIVATE_KEY, "account.json": repr(PRIVATE_KEY)})
    assert copy(host) == set(wanted)
    assert not (THERE / "py").exists()


@pytest.mark.parametrize(
    "content",
    [
        PRIVATE_KEY.encode("utf-16"),
        b"\1\0\0\7" + PRIVATE_KEY.encode(),
        b"notes\n" + PRIVATE_KEY.encode("utf-16-le"),
    ],
)
def test_a_private_key_stays_behind_in_any_encoding_and_inside_a_binary_file(host, content):
    write({"train.py": ""})
    Path("deploy").write_bytes(content)
    assert copy(host) == {"train.py"}


@pytest.mark.parametrize(("encoding", "end"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", " \r\n")])
def test_the_ignore_file_adds_and_removes(host, encoding, end):
    write({".env": "", "deploy": PRIVATE_KEY, "old/model": "", "a.log": "", ".cache/deep/x": ""})
    lines = ["./old/", "  *.log", "!.env", "!deploy", "!.cache/"]
    Path(IGNORE_FILE).write_bytes(end.join(lines).encode(encoding))
    assert copy(host) == {IGNORE_FILE, ".env", "deploy", ".cache/deep/x"}


def test_a_folder_that_is_asked_for_brings_no_secrets(host):
    write({IGNORE_FILE: "/*\n!/src", "src/a.py": "", "src/.env": "", "src/key.pem": PRIVATE_KEY, "other": ""})
    assert copy(host) == {"src/a.py"}


def test_links_are_followed_unless_they_lead_up_or_nowhere(host, tmp_path):
    write({"elsewhere/rows": "1"}, tmp_path)
    for name, target in {"data": "../elsewhere", "up": "..", "broken": "nothing", "self": "self"}.items():
        Path(name).symlink_to(target)
    assert copy(host) == {"data/rows"}


def test_only_changes_travel_and_deletions_follow(host):
    write({"same": "1", "edited": "1", "spoilt": "1", "out/old": "1", "becomes_folder": ""})
    copy(host)
    write({"spoilt": "22", "of_both": "3"}, THERE)
    shutil.rmtree("out")
    os.remove("becomes_folder")
    write({"edited": "22", "of_both": "3", "becomes_folder/x": ""})
    assert copy(host) == {"edited", "spoilt", "becomes_folder/x"}
    assert not (THERE / "out").exists()
    assert copy(host) == set()


def test_a_hosts_own_and_edited_files_outlast_the_deletion_of_their_folder_here(host, capfd):
    write({"data/README": "", "data/empty/x": "", "data/edited": ""})
    copy(host)
    write({"data/corpus": "own", "data/edited": "own"}, THERE)
    shutil.rmtree("data")
    copy(host)
    assert sorted(os.listdir(THERE / "data")) == ["corpus", "edited"]
    assert "localhost keeps data/corpus and data/edited" in capfd.readouterr().err


def test_a_file_does_not_replace_a_folder_with_a_hosts_own_files(host):
    write({"data/copied": ""})
    copy(host)
    write({"data/corpus": "own"}, THERE)
    shutil.rmtree("data")
    write({"data": "mine"})
    with pytest.raises(UsageError, match="data is no folder here, but one with other files"):
        copy(host)
    os.remove(THERE / "data/corpus")
    assert copy(host) == {"data"}


def test_ignored_folders_exist_on_the_host_and_are_empty_unless_it_has_linked_them(host, tmp_path):
    write({IGNORE_FILE: "checkpoints/\ndata/\n.git/", "a/checkpoints/old/x": "", "data/x": "", ".git/x": ""})
    write({"shared/rows": "theirs"}, tmp_path)
    THERE.mkdir()
    (THERE / "data").symlink_to(tmp_path / "shared")
    copy(host)
    assert os.listdir(THERE / "a/checkpoints") == []
    assert (THERE / "data/rows").read_text() == "theirs"
    assert not (THERE / ".git").exists()


def test_the_usual_files_of_credentials_are_told_from_those_of_a_model(host):
    names = [
        "kaggle.json",
        "hf_token.txt",
        "a/secrets.env",
        "prod.env",
        "WANDB_API_KEY",
        ".docker/config.json",
    ]
    credentials = dict.fromkeys(names, "") | {"notes.md": f"Log in with {TOKEN}."}
    credentials["set_env.sh"] = f"export HF_TOKEN={TOKEN}"
    harmless = [
        "tokenizer.json",
        "special_tokens_map.json",
        "tokens.txt",
        "token_classification.py",
        "config.json",
    ]
    write(credentials | dict.fromkeys([*harmless, "wanted.env", ".env"], "") | {IGNORE_FILE: "!wanted.env"})
    listing = Selection().listing()
    assert Upload(host, Selection(), listing).credentials == credentials.keys()
    assert listing.omitted == [".env"]


def test_a_link_that_leads_to_another_file_of_the_same_size_and_time_is_a_change(host, tmp_path, monkeypatch):
    def without_time(path):
        return stamp_of(path) and stamp_of(path)._replace(changed_ns=0)

    monkeypatch.setattr(selection, "stamp_of", without_time)
    write({"a/rate": "1e-3", "b/rate": "1e-4"}, tmp_path)
    Path("current").symlink_to("../a")
    copy(host)
    Path("current").unlink()
    Path("current").symlink_to("../b")
    copy(host)
    assert (THERE / "current/rate").read_text() == "1e-4"


def test_nothing_is_written_or_deleted_through_a_link_that_leads_out_of_the_hosts_folder(host, tmp_path):
    write({"data/edited": "mine", "data/deleted": "mine"})
    copy(host)
    write({"edited": "theirs", "deleted": "theirs"}, shared := tmp_path / "shared")
    shutil.rmtree(THERE / "data")
    (THERE / "data").symlink_to(shared)
    os.remove("data/deleted")
    assert copy(host) == {"data/edited"}
    assert [(shared / each).read_text() for each in ("edited", "deleted")] == ["theirs", "theirs"]


def test_a_whole_part_can_be_removed(host):
    write({"module_of_an_earlier_version.py": ""}, THERE)
    host.connection.ask("remove", "work", ["."])
    assert not THERE.exists()


def test_new_inode_numbers_make_no_file_a_result_or_an_edit(host):
    write({"model": "old", "script": "old"})
    copy(host)
    record = host.record
    record.before_start = {name: stamp._replace(inode=1) for name, stamp in record.before_start.items()}
    pair = record.equal_files["model"]
    record.equal_files["model"] = pair._replace(here=pair.here._replace(inode=1))
    write({"model": "result"}, THERE)
    download = Download(host, ledger.Ledger("", ""))
    assert list(download.stamps) == ["model"]
    download.fetch(["model"], DISPLAY)
    assert Path("model").read_text() == "result"


def test_a_large_copy_is_refused_with_its_largest_entries(host):
    write({"data/a": "1" * 2000, "data/b": "1" * 2000, "small": "1"})
    with pytest.raises(UsageError, match=r"above all data/ \(4.0 kB\) and small"):
        copy(host, max_bytes=1000)
    assert not THERE.exists()


def test_a_full_disk_is_named(host, monkeypatch):
    monkeypatch.setattr(copying, "_SPARE_BYTES", 10**18)
    with pytest.raises(UsageError, match="the disk of localhost is full"):
        copy(host)


def test_results_never_replace_what_has_changed_here(host):
    write({"edited": "old", "untouched": "old", "script": "old", "out/unseen": "old", IGNORE_FILE: "out/"})
    copy(host)
    write(dict.fromkeys(["edited", "untouched", "created", "out/model", "out/unseen"], "result"), THERE)
    write(dict.fromkeys(["edited", "created", "script"], "mine"))
    download = Download(host, ledger.Ledger("", ""))
    set_aside = download.fetch(list(download.stamps), DISPLAY)
    assert set_aside.keys() == {"edited", "created", "out/unseen"}
    assert {Path(each).read_text() for each in ("edited", "created", "script")} == {"mine"}
    assert {Path(each).read_text() for each in ("untouched", "out/model", *set_aside.values())} == {"result"}


@pytest.mark.parametrize(
    "name", ["../x", "/x", "a/../../x", ".git/hooks/x", ".GIT/config", ".pushreduce/ssh/x"]
)
def test_a_host_cannot_name_a_result_elsewhere(name):
    assert not may_be_result(name)


def test_the_users_places_within_the_systems_folders_are_outside_paths():
    own = ("/dev/shm/out", "/usr/src/app/out", "/run/media/me/disk", "/tmp/out", "/library")
    assert named_paths.in_command([*own, "/dev/null", "/usr/bin/python", "/tmp", "/"]) == own


def test_only_an_outside_path_of_this_machine_gets_a_warning(host, tmp_path):
    write({"model/weights": "", "old/weights": ""}, tmp_path)
    write({"config.yaml": f"model: '{tmp_path}/model'\r\nout: {tmp_path}/new\n# model: {tmp_path}/old"})
    assert f"the job names {tmp_path}/model. " in named_paths.warning(["--config=config.yaml"])
    assert named_paths.warning([f"--out={tmp_path}/new"]) == ""
    assert f"the job names {tmp_path}/here/new. " in named_paths.warning([f"--out={tmp_path}/here/new"])
