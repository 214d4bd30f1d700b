"""The edits that make Horovod 0.28.1 build and run with current compilers, PyTorch and MPI.

The text that an edit replaces must occur exactly once. A source tree that looks different is refused, so that Horovod
is never built with an edit missing.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

HOROVOD_VERSION = "0.28.1"


@dataclass(frozen=True)
class Edit:
    """The replacement of `old` by `new` in the file `path`, which is relative to Horovod's source directory."""

    path: str
    old: str
    new: str
    why: str


def cxx_standard(torch_version: str) -> int:
    """Returns the C++ standard that the headers of a PyTorch version, such as "2.14.1+cpu", require."""
    major, minor = map(int, re.findall(r"\d+", torch_version)[:2])
    return 20 if (major, minor) >= (2, 14) else 17


def edits(torch_version: str, gpu: bool) -> list[Edit]:
    """Returns all edits for a build against this PyTorch version, with or without GPU operations."""
    standard = f"set(CMAKE_CXX_STANDARD {cxx_standard(torch_version)})"
    chosen = [
        Edit(
            "CMakeLists.txt",
            "set(CMAKE_CXX_STANDARD 14)",
            standard,
            "PyTorch's headers need a newer C++ standard",
        ),
        Edit(
            "horovod/torch/CMakeLists.txt",
            "set(CMAKE_CXX_STANDARD 14)",
            standard,
            "this file overrides the C++ standard of the top-level file",
        ),
        Edit(
            "CMakeLists.txt",
            "set(CMAKE_CXX_STANDARD_REQUIRED ON)",
            "set(CMAKE_CXX_STANDARD_REQUIRED ON)\n"
            "set(CMAKE_BUILD_WITH_INSTALL_RPATH ON)\n"
            'set(CMAKE_INSTALL_RPATH "$ENV{HOROVOD_RPATH}")',
            "other environments reuse the cached wheel, so it must not contain the path of this one",
        ),
        Edit(
            "setup.py",
            "else 'RelWithDebInfo'",
            "else 'Release'",
            "the same optimisations compile faster without debugging information",
        ),
        Edit(
            "horovod/common/common.h",
            "#include <functional>\n",
            "#include <functional>\n#include <stdexcept>\n",
            "gcc 13 does not include <stdexcept> indirectly",
        ),
        Edit(
            "horovod/common/group_table.h",
            "#include <queue>\n",
            "#include <queue>\n#include <string>\n",
            "gcc 13 does not include <string> indirectly",
        ),
        Edit(
            "third_party/flatbuffers/include/flatbuffers/stl_emulation.h",
            "  pointer const data_;\n  const size_type count_;",
            "  pointer data_;\n  size_type count_;",
            "gcc 15 rejects the assignment to these const members, even in a template that is never used",
        ),
        Edit(
            "horovod/runner/mpi_run.py",
            "elif 'MPICH' in output:",
            "elif 'MPICH' in output or 'HYDRA' in output:",
            "MPICH's `mpirun --version` prints HYDRA",
        ),
        Edit(
            "horovod/runner/mpi_run.py",
            "['-bind-to none', '-map-by slot']",
            "['--bind-to none', '--map-by slot']",
            "after an option with a single dash, Open MPI 5 reads `none` as the program",
        ),
        Edit(
            "horovod/runner/mpi_run.py",
            "['/bin/sh', '-c', mpirun_command]",
            "['/bin/sh', '-c', 'exec ' + mpirun_command]",
            "an intermediate shell does not forward SIGTERM, which leaves the ranks running",
        ),
        Edit(
            "horovod/runner/js_run.py",
            "from distutils.spawn import find_executable",
            "from shutil import which as find_executable",
            "Python 3.12 has distutils only if setuptools is installed",
        ),
    ]
    if gpu:
        chosen += [
            Edit(
                "horovod/torch/cuda_util.cc",
                'dlopen("libcuda.so", RTLD_LAZY)',
                'dlopen("libcuda.so.1", RTLD_LAZY)',
                "without CUDA's development files, the driver's library may have only its versioned name",
            ),
            Edit(
                "horovod/torch/adapter_v2.cc",
                "  outputs_.at(output_index).resize_(shape_vector);\n",
                "  if (outputs_.at(output_index).sizes() == ::torch::IntArrayRef(shape_vector)) {\n"
                "    *tensor = std::make_shared<TorchTensor>(outputs_.at(output_index));\n"
                "    return Status::OK();\n"
                "  }\n"
                "  outputs_.at(output_index).resize_(shape_vector);\n",
                "an all-gather would wait for the default stream even if its output needs no allocation there",
            ),
        ]
    else:
        chosen += [
            Edit(
                "cmake/Modules/FindPytorch.cmake",
                'string(TOUPPER "${Pytorch_CUDA}" Pytorch_CUDA)',
                "set(Pytorch_CUDA FALSE)",
                "the build would fail if nvcc is on PATH and CUDA's libraries are missing",
            ),
            Edit(
                "CMakeLists.txt",
                "enable_language(CUDA)",
                'message(STATUS "This build does not use CUDA")',
                "the build would fail if nvcc is installed and rejects the C++ compiler as too new",
            ),
        ]
    return chosen


def fingerprint(chosen: Sequence[Edit]) -> str:
    """Returns a hash of the replacements. It ignores the reasons, so rewording one does not cause a rebuild."""
    replacements = [(edit.path, edit.old, edit.new) for edit in chosen]
    return hashlib.sha256(repr(replacements).encode()).hexdigest()[:16]


def apply(source: Path, chosen: Sequence[Edit]) -> None:
    """Applies the edits to the source directory.

    Raises:
        ValueError: The text of an edit does not occur exactly once.
    """
    for edit in chosen:
        path = source / edit.path
        text = path.read_text()
        if text.count(edit.old) != 1:
            raise ValueError(
                f"{edit.old!r} occurs {text.count(edit.old)} times instead of once in {edit.path}; "
                f"use the unmodified source of Horovod {HOROVOD_VERSION}"
            )
        path.write_text(text.replace(edit.old, edit.new))
