"""Arguments for `pushreduce plan` that a program has built itself, without the options that came after 0a30a58."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from typing import Any

from pushreduce.cli.plan import build_parser

_NEWER_OPTIONS = ("backend", "compression", "device", "learning_rate", "optimizer", "round_trip_ms")


def with_defaults(current: Callable[[Namespace], Any], arguments: Namespace) -> Any:
    missing = {
        name: build_parser().get_default(name) for name in _NEWER_OPTIONS if not hasattr(arguments, name)
    }
    return current(Namespace(**vars(arguments), **missing) if missing else arguments)
