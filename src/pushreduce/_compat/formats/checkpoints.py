"""Migrates the manifest of a checkpoint and the state of an algorithm."""

from __future__ import annotations

import warnings

from pushreduce._compat.formats.version import Content, Migrations, check_format, migrate, with_format


def migrate_manifest(manifest: Content, source: object) -> Content:
    """Returns the manifest in the current format.

    A manifest of format 1 keeps its key "files", which holds the checksums that later formats store in separate files.

    Raises:
        FormatError: the format is too new.
    """
    version = check_format(manifest, source, unversioned=2 if "mark" in manifest else 1)
    return with_format(migrate(manifest, version, _MANIFEST_MIGRATIONS))


def migrate_algorithm_state(state: Content) -> Content:
    """Returns a result of `Algorithm.state_dict()` in the current format. The tensors are not copied.

    Raises:
        FormatError: the format is too new.
    """
    version = check_format(state, "the algorithm's state", unversioned=2 if "num_steps" in state else 1)
    return with_format(migrate(state, version, _STATE_MIGRATIONS))


def warn_of_changed_defaults(state: Content, settings: object) -> None:
    """Warns if an optimizer's `state`, which holds no settings, continues with another default than it was saved with.

    Args:
        settings: those of the algorithm that has loaded the state.
    """
    is_earlier = check_format(state, "the optimizer's state") < 3 and state.get("algorithm") == "pipesgd"
    if is_earlier and state.get("size") != 1 and getattr(settings, "is_undamped_by_default", False):
        warnings.warn(
            "the state was saved by a release that damped Pipe-SGD by default, but continues without damping: pass "
            "damped_rank=4 to keep it",
            stacklevel=1,
        )


def _manifest_from_format_1(manifest: Content) -> Content:
    if "worker_of_rank" in manifest:
        return manifest
    return {**manifest, "worker_of_rank": list(range(manifest["num_ranks"]))}


def _manifest_from_format_2(manifest: Content) -> Content:
    """Fills in two entries that format 3 requires. A run that lacks them had no option to change them."""
    facts = {"channels_last": False, "decay_norms_and_biases": True, **manifest["facts"]}
    return {**manifest, "facts": facts}


def _state_from_format_1(state: Content) -> Content:
    """Converts the states of SGD-AR and of ranks that do not lead their host. The others did not change."""
    if "round" not in state:
        return {"num_steps": 0, **state}
    # SGD-AR takes one round per step, and it had no error feedback because it could not round gradients.
    return {"num_steps": state["round"], "rests": {}, **state}


_MANIFEST_MIGRATIONS: Migrations = {1: _manifest_from_format_1, 2: _manifest_from_format_2}
_STATE_MIGRATIONS: Migrations = {1: _state_from_format_1}
