"""The choice between the versions that hosts bring into a membership."""

import pytest

from pushreduce.algorithms.worker.membership.ledger import Claim, Version, elect


def version(tag, samples, quorum=3, secured=90, origin="run"):
    return Version(tag, samples, quorum, secured, origin)


def running(own, pending=None):
    return Claim(own, pending, True, False)


def saved(own):
    return Claim(own, None, False, False)


OLD, NEXT, ALONE = version("old", 100), version("next", 110), version("alone", 500)
LATER = version("later", 900, secured=890)


@pytest.mark.parametrize(
    ("claims", "winner", "holders"),
    [
        ([running(OLD, NEXT), running(NEXT)], NEXT, [0, 1]),
        ([running(OLD, NEXT), running(OLD, NEXT)], NEXT, [0, 1]),
        ([running(OLD, NEXT), running(OLD)], OLD, [0, 1]),
        ([running(ALONE), running(OLD), running(OLD)], OLD, [1, 2]),
        ([running(ALONE), saved(OLD), saved(OLD)], ALONE, [0]),
        ([saved(LATER), running(OLD), running(OLD)], LATER, [0]),
        ([saved(LATER._replace(origin="other")), running(OLD)], LATER._replace(origin="other"), [0]),
        ([saved(ALONE), running(OLD), running(OLD)], ALONE, [0]),
        ([running(ALONE), *[running(OLD._replace(origin="restarted"))] * 2], ALONE, [0]),
        ([saved(OLD._replace(origin="earlier")), running(OLD)], OLD, [0, 1]),
        ([saved(Version("new")), saved(Version("new")), saved(OLD)], OLD, [2]),
        ([saved(Version("weights only", 100)), saved(OLD)], OLD, [1]),
    ],
)
def test_the_winner_and_its_holders(claims, winner, holders):
    assert elect(dict(enumerate(claims))) == (winner, holders)
