"""pushreduce's lines beside a script's progress bar."""

from tqdm import tqdm

from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.run.ssh.display import last_form


def test_a_notice_does_not_continue_the_line_of_a_bar(capsys):
    with tqdm(total=2):
        say_above_bars("a notice")
    notice, bar, _ = map(last_form, capsys.readouterr().err.split("\n"))
    assert notice == "a notice"
    assert "0/2" in bar
