"""Runs several checks in one process, because importing a trainer takes longer than checking it.

The arguments are `NAME=PROGRAM`. For each, `from_NAME.py` runs and checks the program in a folder of its own.
"""

import os
import runpy
import sys
from pathlib import Path

top = Path.cwd()
for argument in sys.argv[1:]:
    name, _, program = argument.partition("=")
    (top / name).mkdir(exist_ok=True)
    os.chdir(top / name)
    sys.argv[1:] = [program]
    runpy.run_path(str(Path(__file__).with_name(f"from_{name}.py")), run_name="__main__")
    if state := sys.modules.get("accelerate.state"):
        state.AcceleratorState._reset_state(reset_partial_state=True)
        state.GradientState._reset_state()
