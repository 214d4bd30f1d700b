"""Attaches pushreduce to a process. Commands such as `trl sft` train in a child, which no wrapper would reach."""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec


def _run_hidden_module() -> None:
    """Runs the installation's own module of this name."""
    others = [each for each in sys.path if each != os.path.dirname(__file__)]
    spec = PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if __name__ == "sitecustomize":
    # The script may start a helper with another Python.
    if find_spec("pushreduce") is not None:
        from pushreduce.integrations.attached import hooks

        hooks.install()
    _run_hidden_module()
