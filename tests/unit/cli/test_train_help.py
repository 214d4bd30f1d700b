"""The help of `pushreduce train`, and the hints that its settings files share with its options."""

import re

import pytest

from pushreduce.research.training.settings.command_line import build_parser, parse
from pushreduce.settings.section import SettingsError


@pytest.fixture
def help_on(capsys):
    def printed(*topic):
        with pytest.raises(SystemExit, match="0"):
            parse(["--help", *topic])
        return capsys.readouterr().out

    return printed


def options_in(text):
    return set(re.findall(r"^  (?:-h.*, )?(--[\w-]+)", text, re.MULTILINE))


def test_the_help_is_short_and_its_topics_cover_all_options(help_on):
    overview, topics = help_on(), build_parser().topics
    assert len(options_in(overview)) == 20
    assert len(overview.splitlines()) < 80
    assert all(topic in overview for topic in topics)
    assert set().union(*(options_in(help_on(topic)) for topic in topics)) == options_in(help_on("all"))
    assert options_in(help_on("Local_Steps")) == {"--local-steps"}
    with pytest.raises(SettingsError, match="neither an option nor one of the topics"):
        parse(["--help", "nothing"])


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("num_train_epochs: 3", "use training.epochs"),
        ("optimizer: {lr: 0.1}", "use optimizer.learning_rate"),
        ("data: {batch_size: 8}", "did you mean data.batch_size_per_rank"),
        ("training: {report_to: none}", "remove it, because every run writes"),
    ],
)
def test_a_settings_file_gets_the_hints_of_the_options(text, hint, tmp_path):
    (tmp_path / "a.yaml").write_text(text)
    with pytest.raises(SettingsError, match=hint):
        parse(["--settings", str(tmp_path / "a.yaml")])
