"""The settings of Local SGD and its relatives."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, Literal

from pushreduce.algorithms.base.shared_settings import ALLREDUCE_WARMUP_STEPS, STALENESS, WireSettings
from pushreduce.settings.section import Alias, OnlyWith, SettingsError


@dataclass(frozen=True)
class LocalSGDSettings(WireSettings):
    """Local SGD, SlowMo, DiLoCo, CO2, IsoLoCo and SparseLoCo (`--algorithm localsgd`)."""

    local_steps: int = 8
    """H, the number of local steps between two averages of the same weights."""
    averaged_steps: int = 0
    """The number of initial steps that average gradients instead of weights (post-local SGD)."""
    outer: Literal["none", "slowmo", "nesterov", "isoloco", "sparseloco", "whitened", "scaled"] = "none"
    """The outer optimizer. "none" adopts the mean, "slowmo" takes a step with momentum (SlowMo), and "nesterov" takes
    one with Nesterov momentum (DiLoCo). "isoloco" first makes the singular values of each hidden matrix's change equal.
    "sparseloco" needs --compression topk:FRACTION, and uses each worker's residual in place of momentum. "whitened" is
    like isoloco, but keeps the change's norm and needs less memory and arithmetic. "scaled" lengthens the mean change
    to that of one optimizer with all batches. streaming uses it, unless you give "whitened" for pre-training.
    """
    outer_lr: float = 1.0
    """The learning rate of the outer step. It is SlowMo's alpha, and DiLoCo uses 0.7."""
    outer_momentum: float = 0.5
    """The momentum of the outer step. It is SlowMo's beta, and DiLoCo uses 0.9. With sparseloco, it is the factor by
    which the residual decays in each block.
    """
    outer_floor: float = field(default=0.0, kw_only=True)
    """Add up to this multiple of the workers' mean change to --outer whitened's step, for as long as that change keeps
    its direction or is tiny. Whitening alone would slow down a loss that is still falling fast. More than 0.25 can make
    the weights of SGD oscillate, with --no-nesterov or a momentum above 0.9.
    """
    delay_steps: int = 0
    """A worker waits for an average after this many local steps. The maximum, --local-steps, gives CO2."""
    num_fragments: int = 1
    """Split the model into this many fragments, which are averaged at different steps to spread the network load."""
    always_compress: bool = field(default=False, kw_only=True)
    """Compress the first and the last messages too, and keep the residual in the state. Otherwise they are sent in
    float32, so that no residual remains at a checkpoint. It needs --outer, and is optional for slowmo and nesterov.
    """
    low_memory: bool = field(default=False, kw_only=True)
    """Use less memory with --outer nesterov. Its momentum gets 16 bits and the fragments become equal. --compression
    then applies to all messages, and has no error feedback. --outer scaled and whitened always work in this way.
    """
    offload: bool = field(default=False, kw_only=True)
    """Keep the outer optimizer's state and the messages in host memory, from which a GPU fetches small pieces. This
    leaves its memory to the model, and adds copies to the steps. It needs --outer scaled or whitened, or --low-memory.
    """
    only_worker: int | None = field(default=None, kw_only=True)
    """With --global-batch-size, this worker computes every batch alone, and the others only follow its weights. auto
    chooses that if no other host can shorten the job. It needs --outer scaled or whitened, or --low-memory.
    """

    pace: Literal["equal", "own"] = field(default="equal", kw_only=True)
    """With "own", a worker takes further steps instead of waiting for an average, so a fast one does more of the work.
    --local-steps and --staleness then count the slowest worker's steps. It needs --outer scaled or whitened, or
    --low-memory.
    """
    max_staleness: int = field(default=64, kw_only=True)
    """At its own pace, a worker waits for an average after this many steps, as it must during a long outage."""
    measure_link: bool = field(default=False, kw_only=True)
    """With --join, time the first rounds of every membership, and continue with the --compression, --outer-lr and
    --outer-momentum that streaming has for such a link.
    """

    ALIASES = (
        Alias(STALENESS, "delay_steps", hides_setting=True),
        Alias(ALLREDUCE_WARMUP_STEPS, "averaged_steps", hides_setting=True),
    )
    INTERVALS: ClassVar[dict[str, str]] = {
        "local_steps": "[1, inf)",
        "averaged_steps": "[0, inf)",
        "outer_lr": "(0, inf)",
        "outer_momentum": "[0, 1)",
        "outer_floor": "[0, 2]",
        "delay_steps": "[0, inf)",
        "num_fragments": "[1, inf)",
        "only_worker": "[0, inf)",
        "max_staleness": "[1, 10000]",
    }
    ONLY_WITH = (
        OnlyWith(
            ("outer_lr", "outer_momentum", "always_compress"),
            "outer",
            ("slowmo", "nesterov", "isoloco", "sparseloco", "whitened"),
        ),
        OnlyWith(("outer_floor",), "outer", ("whitened",)),
        OnlyWith(("low_memory", "offload"), "outer", ("nesterov", "whitened", "scaled")),
        OnlyWith(("max_staleness", "measure_link"), "pace", ("own",)),
    )
    COMPANIONS: ClassVar[dict[tuple[str, str], dict[str, object]]] = {
        ("outer", "sparseloco"): {"compression": "topk:0.03"},
        ("pace", "own"): {"outer": "whitened", "delay_steps": 1},
    }

    @property
    def drain_gives_consensus(self) -> bool:
        return True

    @property
    def is_lean(self) -> bool:
        """Whether the algorithm saves memory as `low_memory` describes."""
        return self.low_memory or self.outer in ("whitened", "scaled")

    @property
    def keeps_residual(self) -> bool:
        """Whether `finish()` compresses too, so that any residual outlives it. Only a linear step can be amended."""
        return self.always_compress or self.is_lean or self.outer in ("isoloco", "sparseloco")

    @property
    def max_in_flight(self) -> int:
        """The largest number of fragments that are in flight at once."""
        return max(1, -(-self.delay_steps * self.num_fragments // self.local_steps))

    def check(self) -> None:
        super().check()
        if self.outer == "sparseloco" and not self.chosen_compression.is_sparse:
            raise SettingsError(
                "--outer sparseloco sends only the largest changes: add --compression topk:0.03"
            )
        if self.is_lean and self.chosen_compression.name.startswith(("1bit", "topk", "lowrank")):
            cause = "--low-memory" if self.outer == "nesterov" else f"--outer {self.outer}"
            raise SettingsError(
                f"{cause} has no error feedback, so it needs at least 2 bits for every value: give "
                "--compression 2bit:hadamard, and raise --local-steps to send less"
            )
        if self.offload and not self.is_lean:
            raise SettingsError(
                "with --outer nesterov, --offload also needs --low-memory, which changes the results slightly"
            )
        if self.only_worker is not None and (self.pace == "own" or not self.is_lean):
            raise SettingsError(
                "--only-worker needs --outer whitened or --low-memory, and no --pace own: remove it"
            )
        if self.pace == "own":
            self._check_own_pace()
        if self.always_compress and not self.is_compressed:
            raise SettingsError("--always-compress has no effect without --compression: remove it")
        if self.delay_steps > self.local_steps:
            raise SettingsError(
                f"--staleness is {self.delay_steps}, but an average must finish before the next average of the same "
                f"weights starts: give at most --local-steps, {self.local_steps}"
            )
        if self.num_fragments > self.local_steps:
            raise SettingsError(
                f"--num-fragments is {self.num_fragments}, but each fragment is sent at a different local step: "
                f"give at most --local-steps, {self.local_steps}"
            )

    def _check_own_pace(self) -> None:
        if not self.is_lean:
            raise SettingsError(
                "--pace own needs an outer step that weighs the workers' updates: add --outer whitened, or --outer "
                "nesterov with --low-memory"
            )
        if not 0 < self.delay_steps <= self.max_staleness:
            raise SettingsError(
                f"with --pace own, steps continue during an average: give a --staleness from 1 to {self.max_staleness}"
            )
        if self.measure_link and "bit" not in self.chosen_compression.name:
            raise SettingsError(
                "--measure-link chooses a number of bits: start with --compression 4bit:hadamard"
            )
        if self.averaged_steps:
            raise SettingsError(
                "with --pace own, no step waits for the others' gradients: remove --allreduce-warmup-steps"
            )
