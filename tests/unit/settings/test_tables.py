"""Tables show their cells as they are, on a terminal of any width."""

from pushreduce.settings.tables import markdown_table, text_table

ROWS = [["", "speed"], ["[b] :cat:", "1.5 ✓"], ["c", "1.0  "]]


def test_a_table_is_aligned_and_never_wrapped(monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "5")
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert text_table(ROWS) == "           speed\n[b] :cat:  1.5 ✓\nc          1.0"
    assert text_table([["a", "bb"], ["cc", "d"]]) == "a   bb\ncc   d"
    assert text_table([["a", "bb"], ["cc", "d"]], justify="left") == "a   bb\ncc  d"


def test_markdown_aligns_the_figures_to_the_right() -> None:
    assert markdown_table(ROWS).splitlines() == [
        "|           | speed |",
        "|-----------|------:|",
        "| [b] :cat: | 1.5 ✓ |",
        "| c         | 1.0   |",
    ]
