"""Checks that the manual's table of what a second machine gains follows the rules that choose the settings."""

from experiments.harness.checkout import ROOT
from experiments.slow_links.second_machine import calculate


def test_the_published_table_is_what_auto_would_choose():
    for page in (calculate.FOLDER / "results.md", ROOT / "docs" / "automatic_choice.md"):
        assert calculate.table() in page.read_text(), f"run python -m {calculate.__name__} --publish"


def test_a_perfect_link_doubles_the_speed_and_a_hopeless_one_gains_nothing():
    case = calculate.Case("A long step", "streaming", million_weights=100, step_seconds=100.0)
    assert calculate.cell(case, 1e6) == "2.0 (4 local steps)"
    assert calculate.cell(case, 0.01) == "No gain"
