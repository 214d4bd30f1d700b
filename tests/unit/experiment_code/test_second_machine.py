"""Checks that the published table of what a second machine gains follows the rules that choose the settings."""

from experiments.slow_links.second_machine import calculate


def test_the_published_table_is_what_the_rules_would_choose():
    published = (calculate.FOLDER / "results.md").read_text()
    assert calculate.table() in published, f"run python -m {calculate.__name__} --publish"


def test_a_perfect_link_doubles_the_speed_and_a_hopeless_one_gains_nothing():
    case = calculate.Case("A long step", "streaming", million_weights=100, step_seconds=100.0)
    assert calculate.cell(case, 1e6) == "2.0 (4 local steps)"
    assert calculate.cell(case, 0.01) == "No gain"
