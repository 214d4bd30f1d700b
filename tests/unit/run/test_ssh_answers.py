"""Whatever files a host says that it has, `run --ssh` writes only where the user expects results."""

import io
import os
import random
from pathlib import Path

import pytest

from pushreduce.run.directory.ignore_file import IGNORE_FILE
from pushreduce.run.ssh import ledger
from pushreduce.run.ssh.copying import Download, Upload
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.helper.files import Stamp
from pushreduce.run.ssh.helper.wire import Wire
from pushreduce.run.ssh.host import Host
from pushreduce.run.ssh.selection import Selection
from pushreduce.run.ssh.targets import parse_targets

DISPLAY = Display(["a"])
FILES = [
    "home/.bashrc",
    "home/datasets/rows",
    "home/disk/old",
    "home/disk/venv/pyvenv.cfg",
    "home/other/rows",
    "home/venv/pyvenv.cfg",
    "home/venv/bin/activate",
    "home/job/train.py",
    "home/job/rows",
    "home/job/.git/hooks/sample",
    "home/job/env/pyvenv.cfg",
    "home/job/conda/conda-meta/history",
]
LINKS = {
    "up": "..",
    "ignored": "../datasets",
    "followed": "../disk",
    "followed/back": "..",
    "moved": "../disk",
    "tools": "../venv/bin",
    "hooks": ".git/hooks",
    "dangling": "../absent",
    "profile": "../.bashrc",
    "loop": "loop",
}
WORDS = [
    *(Path(name).name for name in [*FILES, *LINKS]),
    *[
        "..",
        ".",
        "",
        "late",
        "out",
        "env",
        "conda",
        "venv",
        "lib",
        "site-packages",
        "added.pth",
        ".git",
        ".GIT",
    ],
    *[".pushreduce", IGNORE_FILE, ".envrc", "a\0b", "x" * 300, "y" * 255, "\ud800", "up.from-a"],
]


class DrawnHost(Host):
    """A host without a connection, which accepts any copy, and sends any file that it is asked for."""

    def __init__(self, opened, private):
        super().__init__(parse_targets("a")[0], opened, private)
        self.connection = self
        self.files = {}

    def stamps(self, part):
        return dict(self.files)

    def ask(self, request, *arguments, transfer=None):
        stream = io.BytesIO()
        wire = Wire(stream, stream)
        if request == "load":
            for _ in arguments[1]:
                wire.write_json([0o755, 0])
                wire.write(b"of the host")
                wire.write(b"")
            stream.seek(0)
        if transfer is not None:
            transfer(wire)
        if request == "store":
            self.files = dict.fromkeys(arguments[2], Stamp(0, 0))
        return (
            ["" for _ in arguments[1]]
            if request == "digests"
            else {"store": self.files.values()}.get(request, 0)
        )


def contents_below(root):
    paths = (Path(folder, name) for folder, _, names in os.walk(root) for name in names)
    return {str(path.relative_to(root)): path.read_bytes() for path in paths if not path.is_symlink()}


@pytest.mark.parametrize("seed", range(10))
def test_drawn_answers_change_nothing_but_results(tmp_path, monkeypatch, seed):
    for name in FILES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("mine")
    monkeypatch.chdir(tmp_path / "home/job")
    for name, target in LINKS.items():
        Path(name).symlink_to(target)
    Path(IGNORE_FILE).write_text("/ignored")
    with ledger.opened() as opened:
        host = DrawnHost(opened, tmp_path / "private")
        Upload(host, Selection(), Selection().listing()).send(DISPLAY)
        Path("late").symlink_to("../other")
        Path("moved").unlink()
        Path("moved").symlink_to("../other")
        before = contents_below(tmp_path)
        generator = random.Random(seed)
        drawn = ["/".join(generator.choices(WORDS, k=generator.randint(1, 3))) for _ in range(400)]
        names = [name for name in drawn if not name.startswith("/")]
        host.files = dict.fromkeys([*names, f"{tmp_path}/absolute", "followed/model"], Stamp(11, 1))
        host.files["followed/model"] = Stamp(11, 2)  # The newest file comes first.
        download = Download(host, opened)
        set_aside = download.fetch(list(download.stamps), DISPLAY)

    after = contents_below(tmp_path)
    assert after["home/disk/model"] == b"of the host"
    assert before.keys() <= after.keys()
    changed = {name for name in after if after[name] != before.get(name)}
    assert changed & before.keys() <= {"home/job/rows", "home/disk/old"}
    protected = (
        "home/job/env/",
        "home/job/conda/",
        "home/job/.git/",
        "home/job/.pushreduce/",
        "home/disk/venv/",
    )
    for name in changed:
        assert name.startswith(("home/job/", "home/disk/"))
        assert not name.startswith(protected)
        assert "site-packages" not in name.split("/")
    for name in download.stamps:
        assert set_aside.get(name, Path(name)).read_bytes() == b"of the host"
