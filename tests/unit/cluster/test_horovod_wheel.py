"""A failed Horovod build shows the error that caused it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from pushreduce.research.cluster.horovod_build.wheel import BuildError, compile_with_progress, error_lines

CONSEQUENCES = """\
  make[2]: *** [CMakeFiles/pytorch.dir/build.make:79: common.cc.o] Error 1
  subprocess.CalledProcessError: Command '['cmake', '--build', '.']' returned non-zero exit status 2.
  error: subprocess-exited-with-error
ERROR: Failed to build one or more wheels
"""


def test_the_compilers_own_error_is_shown_once(tmp_path: Path) -> None:
    source, log = tmp_path / "faulty.cc", tmp_path / "log"
    source.write_text("struct Span { const int count_ = 0; void grow() { count_ = 1; } };\n")
    script = 'c++ -fsyntax-only "$1"; c++ -fsyntax-only "$1"; echo "$2"; exit 1'
    with pytest.raises(BuildError) as raised:
        compile_with_progress(["sh", "-c", script, "sh", str(source), CONSEQUENCES], os.environ, log)
    summary, line = str(raised.value).splitlines()
    assert str(log) in summary
    assert "faulty.cc:1:" in line
    assert "count_" in line


@pytest.mark.parametrize(
    "cause",
    [
        ["c++: fatal error: Killed signal terminated program cc1plus"],
        ["/usr/bin/ld: cannot find -lmpi: No such file or directory"],
        ["CMake Error at FindMPI.cmake:230 (message):", "Could NOT find MPI (missing: MPI_CXX_FOUND)"],
    ],
)
def test_the_cause_is_preferred_to_its_consequences(cause: list[str]) -> None:
    assert error_lines("\n  ".join(["[ 5%] Building", *cause]) + "\n\n" + CONSEQUENCES) == cause


def test_a_log_without_an_error_line_is_shown_by_its_end() -> None:
    assert error_lines("Building\n" * 20 + "Terminated\n")[-1] == "Terminated"
