"""What becomes of credentials with and without a terminal, against a real helper on this machine."""

import io
from pathlib import Path

import pytest
from made_up_secrets import TOKEN

from pushreduce.run.directory.ignore_file import IGNORE_FILE
from pushreduce.run.ssh import disclosure, ledger
from pushreduce.run.ssh.copying import Upload
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.host import Host
from pushreduce.run.ssh.selection import Selection
from pushreduce.run.ssh.targets import parse_targets


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Yields a function that copies the working directory, and returns the names of the host's files."""
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    display = Display(["localhost"])
    with ledger.opened() as opened:
        host = Host(parse_targets("localhost")[0], opened, tmp_path / "private")
        host.connect()

        def start(typed=None):
            monkeypatch.setattr(disclosure, "_can_ask", lambda: typed is not None)
            monkeypatch.setattr("sys.stdin", io.StringIO(typed))
            selection = Selection()
            upload = Upload(host, selection, selection.listing())
            disclosure.settle_credentials([upload], opened, display)
            upload.keep_refused_credentials(opened)
            upload.make_room(display)
            upload.send(display)
            return set(host.stamps("work")) - {IGNORE_FILE}

        yield start
        host.connection.close()


def test_without_a_terminal_credentials_stay_until_a_line_or_an_answer_lets_them_go(start, capfd):
    Path("kaggle.json").touch()
    Path("hf_token.txt").touch()
    assert start() == set()
    assert "the hosts do not get hf_token.txt and kaggle.json" in capfd.readouterr().err
    Path(IGNORE_FILE).write_text("!hf_token.txt")
    assert start() == {"hf_token.txt"}
    assert start("y\n") == {"hf_token.txt", "kaggle.json"}
    Path("kaggle.json").write_text("{}")
    assert start() == {"hf_token.txt", "kaggle.json"}


def test_a_host_keeps_no_outdated_copy_of_a_file_that_has_got_a_secret(start):
    Path("config.yaml").write_text("rate: 1")
    assert start() == {"config.yaml"}
    Path("config.yaml").write_text(f"rate: 2\ntoken: {TOKEN}")
    assert start() == set()
