"""Attaches pushreduce to a process. Python imports a module with this name at the start of every process.

A wrapper around the script would not suffice, because commands such as `trl sft` train in a child process.
"""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec


def _run_hidden_module() -> None:
    """Runs the installation's own `sitecustomize`, which this module hides, if there is one."""
    others = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
    spec = PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


class _RefusalOfTorch:
    """An import hook that ends the process when it imports `torch.optim`. It is used where pushreduce is not installed.

    A helper program may run in another Python environment, but a training script would train alone there.
    """

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        """Exits for `torch.optim`. For any other module it returns None, so that Python's search goes on."""
        if name == "torch.optim":
            sys.stderr.write(
                f"error: the command uses {sys.executable}, which lacks pushreduce: install it there\n"
            )
            sys.exit(2)


if __name__ == "sitecustomize":  # An import under the full name in the package has no effect.
    if find_spec("pushreduce") is None:
        sys.meta_path.insert(0, _RefusalOfTorch())
    else:
        from pushreduce.run.trainers import hooks, outside_writes

        outside_writes.install()
        hooks.install()
    _run_hidden_module()
