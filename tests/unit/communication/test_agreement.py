"""An error that all ranks raise names the host and the file that it concerns."""

from types import SimpleNamespace

import pytest
from full_disk import largest_file

from pushreduce.communication.interface.agreement import AgreedError, agree
from pushreduce.settings.atomic_file import write_atomically


def second_of_two_hosts(of_first):
    def allgather(own):
        return ["a" if own == "b" else of_first(own), own]

    return SimpleNamespace(size=2, local_size=1, is_real=True, host_label="b", allgather=allgather)


@pytest.mark.parametrize(("of_first", "end"), [(lambda _: None, " (reported by b)"), (lambda own: own, "")])
def test_a_full_disk_is_named_with_its_host_unless_all_have_that_error(tmp_path, of_first, end):
    path = tmp_path / "state"
    with pytest.raises(AgreedError) as raised, largest_file(10):
        agree(second_of_two_hosts(of_first), lambda: write_atomically(path, bytes(100)))
    assert str(raised.value) == f"{path}: File too large; correct that and try again{end}"
