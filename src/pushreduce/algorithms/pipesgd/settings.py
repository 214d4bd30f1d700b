"""The settings of Pipe-SGD."""

from __future__ import annotations

from dataclasses import InitVar, dataclass, field
from typing import ClassVar

from pushreduce.algorithms.base.shared_settings import COMPRESSION_RANK, STALENESS, WireSettings
from pushreduce.settings.section import Alias, SettingsError

_DAMPED_RANK = 4
_DAMPED_SHARE = 0.1
_GIVEN = "damped_rank was given"
_UNSET = "damped_rank was unset"


@dataclass(frozen=True)
class PipeSGDSettings(WireSettings):
    """Pipe-SGD (`--algorithm pipesgd`)."""

    pipeline_steps: int = 1
    """A mean gradient is waited for and applied this many steps (K, at least 1) after it was computed."""
    damped_rank: int | None = None
    """Damp the update of each matrix in this many of its largest directions, such as 4. That helps if stale gradients
    overshoot, and slows training otherwise. By default there is no damping, or rank 4 if --damped-share is changed.
    """
    damped_share: float = _DAMPED_SHARE
    """The fraction of an update that remains in the damped directions."""
    sent_rank: int | None = None
    """Gradients are compressed with error feedback. This suits networks on which an all-reduce takes longer than a
    step. By default they are not compressed. It is another way to give --compression lowrank:RANK.
    """
    look_ahead: float = field(default=0.0, kw_only=True)
    """Compute each gradient at the weights plus this many times the last update, to make up for its delay. A value
    equal to --staleness predicts the weights to which the gradient will be applied.
    """
    forecast: bool = field(default=False, kw_only=True)
    """Compute each gradient after a provisional optimizer step with the rank's own last gradient. The model then stays
    close to that of one machine, and ranks that divide a batch do so by their speeds.
    """
    # `dataclasses.replace` passes this on, so that it can tell the default rank of 0 from a chosen one. It is not a
    # field, and so not a setting.
    _rank_origin: InitVar[str] = field(default=_GIVEN, kw_only=True)

    ALIASES = (
        Alias(STALENESS, "pipeline_steps", hides_setting=True),
        Alias(COMPRESSION_RANK, "sent_rank", hides_setting=True),
    )
    FORMER_DEFAULTS: ClassVar[dict[str, object]] = {
        **WireSettings.FORMER_DEFAULTS,
        "damped_rank": _DAMPED_RANK,
    }
    INTERVALS: ClassVar[dict[str, str]] = {
        "pipeline_steps": "[1, inf)",
        "look_ahead": "[0, inf)",
        "damped_rank": "[0, inf)",
        "damped_share": "(0, 1)",
        "sent_rank": "[1, inf)",
    }

    def __post_init__(self, origin: str | None) -> None:
        """Resolves an unset rank."""
        if self.damped_rank is None or (origin == _UNSET and self.damped_rank == 0):
            object.__setattr__(self, "damped_rank", _DAMPED_RANK if self.damped_share != _DAMPED_SHARE else 0)
            object.__setattr__(self, "_rank_origin", _GIVEN if self.damped_rank else _UNSET)

    @property
    def is_undamped_by_default(self) -> bool:
        """Whether there is no damping although nobody has turned it off."""
        return vars(self).get("_rank_origin") == _UNSET and self.damped_rank == 0

    @property
    def delay_steps(self) -> int:
        return self.pipeline_steps

    @property
    def drain_gives_consensus(self) -> bool:
        return True

    def _compressions_given(self) -> dict[str, str]:
        given = super()._compressions_given()
        if self.sent_rank is not None:
            given[f"--compression-rank {self.sent_rank}"] = f"lowrank:{self.sent_rank}"
        return given

    def check(self) -> None:
        super().check()
        if self.damped_rank == 0 and self.damped_share != _DAMPED_SHARE:
            raise SettingsError("--damped-share has no effect with --damped-rank 0: remove one of them")
        if self.forecast and (self.pipeline_steps > 1 or self.look_ahead or self.damped_rank):
            raise SettingsError(
                "--forecast makes up for a delay of one step by itself: remove --staleness, --look-ahead and "
                "--damped-rank"
            )
        if self.forecast and (self.chosen_compression.rank or self.chosen_compression.is_sparse):
            raise SettingsError(
                "--forecast needs every value of a gradient: give --compression 2bit:hadamard"
            )
