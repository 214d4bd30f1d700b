"""Spares the garbage collector the objects of large libraries, which live until the process ends."""

from __future__ import annotations

import atexit
import gc
import sys


def freeze_objects() -> None:
    """Hides all existing objects from the garbage collector, also at the interpreter's exit."""
    gc.freeze()
    atexit.unregister(_release_tritons_defaults)
    atexit.register(_release_tritons_defaults)


def _release_tritons_defaults() -> None:
    """Frees the default arguments of some of Triton's methods, which only the collector would otherwise do.

    Torch imports Triton even without a GPU, and its bindings print 25 lines about leaks if those objects remain.
    """
    bindings = getattr(sys.modules.get("triton._C.libtriton"), "gluon_ir", None)
    builder = getattr(bindings, "GluonOpBuilder", None)
    for name in [name for name in vars(builder) if not name.startswith("_")] if builder else ():
        delattr(builder, name)
