"""The list of hosts that `pushreduce run` is given, and the output that it gives its script."""

import os
import subprocess
import sys

import pytest

from pushreduce.cli import run

WITH_RELAY = """
import subprocess, sys
from pushreduce.cluster.run.relay import Outputs

outputs = Outputs()
code = subprocess.call([sys.executable, "-c", sys.argv[1]], stdout=outputs.stdout, stderr=outputs.stderr)
outputs.close()
sys.exit(code)
"""
WRITER = """
import os, sys
print(os.isatty(1), os.isatty(2), flush=True)
sys.stdin.read()
for _ in range(100):
    print("x" * 10_000, flush=True)
    os.write(2, b"y" * 10_000)
"""


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("node0:2,node1:2 a.py", "'node0:2' in --hosts looks like Horovod's slots"),
        ("localhost:4,localhost:4 a.py", "looks like Horovod's slots"),
        ("node0, node1 a.py", "the list of --hosts ends at the space after 'node0,'"),
        ("node0, node1, node2 --min-hosts 2 -m module", "write the list without spaces"),
        ("node0 , node1 a.py", "write the list without spaces"),
        ("node0 node1 a.py", "If it is a host, add it to --hosts"),
        ("node0:22,[fd00::3], a.py", "'a.py' cannot be run (no such file)"),
    ],
)
def test_a_mistake_in_the_list_of_hosts_is_named(words, cause, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["pushreduce run", "--hosts", *words.split()])
    with pytest.raises(SystemExit, match="2"):
        run.main()
    assert cause in capsys.readouterr().err


@pytest.mark.parametrize(("open_output", "is_terminal"), [(os.pipe, False), (os.openpty, True)])
def test_a_script_writes_on_after_its_output_has_been_closed(open_output, is_terminal):
    reader, writer = open_output()
    command = [sys.executable, "-c", WITH_RELAY, WRITER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=writer, stderr=writer) as process:
        os.close(writer)
        with open(reader) as output:
            first_line = output.readline()
        process.communicate(timeout=60)
    assert first_line == f"{is_terminal} {is_terminal}\n"
    assert process.returncode == 0
