"""The one function that finds and words the differences between hosts."""

import pytest

from pushreduce.communication.runtime.comparison import Rule, find_differences, is_unequal_on_both

VALUES = Rule("*", "mend it")
DIGESTS = Rule("*", "mend it", shows_values=False)


def table_of(values):
    return [{} if value == "-" else {"x": value} for value in values]


@pytest.mark.parametrize(
    ("values", "hosts", "rule", "cause", "outliers"),
    [
        ("12", "ab", VALUES, "x is 1 on a but 2 on b", {1}),
        ("1122", "aabb", VALUES, "x is 1 on a but 2 on b", {2, 3}),
        ("211", "abc", VALUES, "x is 2 on a, but 1 elsewhere", {0}),
        ("1112", "aabb", VALUES, "x is 2 on rank 3 of b, but 1 elsewhere", {3}),
        ("1-", "ab", VALUES, "x is 1 on a but unknown on b", {1}),
        ("12", "ab", DIGESTS, "x differs between a and b", {1}),
        ("121", "abc", DIGESTS, "x differs on b", {1}),
    ],
)
def test_a_difference_names_the_fact_and_its_hosts(values, hosts, rule, cause, outliers):
    (found,) = find_differences(table_of(values), hosts, [rule])
    assert (found.text, found.outliers) == (f"{cause}: mend it", outliers)


def test_a_fact_that_most_hosts_lack_is_still_compared_between_the_others():
    rule = Rule("*", "", is_unequal_on_both)
    assert not find_differences(table_of("--11"), "abcd", [rule])
    (found,) = find_differences(table_of("--12"), "abcd", [rule])
    assert found.cause == "x is 1 on c but 2 on d"


def test_two_hosts_may_match_the_majority_and_differ_from_each_other():
    rule = Rule("*", "", lambda name, first, second: abs(int(first[name]) - int(second[name])) > 1)
    (found,) = find_differences(table_of("2213"), "abcd", [rule])
    assert found.cause == "x is 1 on c but 3 on d"


def test_each_fact_follows_its_first_rule_and_causes_come_first():
    rules = [Rule("code *", "copy", order=-1), Rule("weights", "load", order=1), Rule("*", "set")]
    table = [dict.fromkeys(["weights", "rate", "code a"], value) | {"seed": "0"} for value in "12"]
    assert [found.rule.remedy for found in find_differences(table, "ab", rules)] == ["copy", "set", "load"]


def test_a_value_from_another_host_stays_within_one_line():
    (found,) = find_differences(table_of(["1", "\x1b[2J\n" + "x" * 10_000]), "ab", [VALUES])
    assert found.text.isprintable()
    assert len(found.text) < 1000
