"""The settings of the training loop, and of its emulated computation."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, Literal

from pushreduce.settings.section import Section, SettingsError

ADAPTABLE = (
    "batch_size_per_rank",
    "epochs",
    "evaluate_every_epochs",
    "checkpoint_every_epochs",
    "warmup_epochs",
    "shards",
)


@dataclass(frozen=True)
class TrainingSettings(Section):
    """The length of the run, evaluation, checkpoints, device and precision."""

    epochs: float = 20.0
    """The number of passes over the training set, counting the samples of all workers together."""
    max_steps: int | None = field(default=None, kw_only=True)
    """End the run when all ranks have taken this many steps, counted in full batches, instead of after --epochs."""
    # The parser fills in these two, and programs rely on `parse([])` being equal to the default settings.
    min_steps: int | None = field(default=None, kw_only=True, compare=False)
    """If many ranks would take fewer steps than this, adapt the run to them, but to no more steps than a few ranks
    would take. A new run has 200, or its recipe's value.
    """
    adaptable: tuple[str, ...] | None = field(default=None, kw_only=True, compare=False)
    """The settings that --min-steps may change, out of batch_size_per_rank, epochs, evaluate_every_epochs,
    checkpoint_every_epochs, warmup_epochs and shards. A new run lists those that you have not set, unless its recipe
    has a list. A recipe also lists global_batch_size, which is dropped if the algorithm cannot divide it among the
    ranks.
    """
    evaluate_every_epochs: float = 1.0
    """The number of epochs between evaluations of the consensus model."""
    drain_to_evaluate: bool = field(default=False, kw_only=True)
    """Complete all messages before each evaluation, instead of averaging copies of the weights on the side. That saves
    the copies' memory and traffic, but makes the workers wait and brings them closer. --fsdp and --join always do so.
    """
    checkpoint_every_epochs: float | None = 5.0
    """The number of epochs between checkpoints. One is always saved at the end."""
    checkpoint_every_steps: int | None = field(default=None, kw_only=True)
    """Also save a checkpoint whenever all ranks have taken this many steps, counted in full batches."""
    checkpoint_every_minutes: float | None = field(default=None, kw_only=True)
    """Also save a checkpoint whenever this many minutes have passed since the last one."""
    copy_rank_states: Literal["auto", "always", "never"] = field(default="auto", kw_only=True)
    """Whether hosts without a shared disk copy each rank's optimizer state and residuals to a second disk. "auto" does
    so if it is cheap. Either way, the run can resume from any one disk.
    """
    keep_checkpoints: int = 3
    """The number of complete checkpoints to keep. Older ones are removed."""
    background_checkpoints: bool = True
    """Write checkpoints from a copy in memory while training continues. The run waits for the last one at its end."""
    disk_failure: Literal["stop", "warn"] = "stop"
    """The response if the run directory is full, read-only or gone. "stop" stops all ranks. "warn" prints a warning,
    skips that checkpoint and tries again at the next one.
    """
    grace_seconds: float = 30.0
    """The time that the ranks have after SIGTERM, SIGINT or SIGHUP to agree and save a checkpoint, before the run is
    aborted. Under torchrun, raise its --shutdown-timeout as well.
    """
    batch_norm: Literal["mean", "reestimate"] = "mean"
    """The batch-norm statistics of the consensus model: the workers' mean, or re-estimated on training batches."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """The device to train on. "auto" uses GPUs if there is one for every rank."""
    dtype: Literal["float32", "float64", "bfloat16"] = "float32"
    """The type of the model's parameters."""
    autocast: Literal["none", "auto", "bfloat16", "float16"] = "none"
    """Run the passes of training and evaluation in mixed precision. Parameters, updates and messages stay in float32.
    With float16, the loss is scaled and steps whose gradient overflows are skipped. "auto" is bfloat16 if all ranks
    have GPUs that support it, and otherwise none.
    """
    channels_last: bool = False
    """Store images and convolution weights in the channels-last memory format, which is faster on GPUs."""
    compile: bool = False
    """Compile the model with torch.compile. This takes about a minute before the first step, and speeds up the steps.
    """
    fsdp: bool = field(default=False, kw_only=True)
    """Shard the model, its gradients and the optimizer state over the ranks of each host with FSDP2. Each host is then
    one worker.
    """
    profile_steps: int = 0
    """Profile this many steps of rank 0 after a warm-up. The trace in RUN_DIR/profile opens in Perfetto."""
    backend: Literal["auto", "mpi", "torch"] = "auto"
    """How the ranks communicate: "mpi" uses Horovod and MPI, and "torch" uses gloo and NCCL. "auto" takes "torch" under
    torchrun and "mpi" under mpirun or horovodrun. Otherwise it takes "mpi" if Horovod is installed.
    """

    INTERVALS: ClassVar[dict[str, str]] = {
        "epochs": "(0, 1e6]",
        "evaluate_every_epochs": "(0, 1e6]",
        "checkpoint_every_epochs": "(0, 1e6]",
        "checkpoint_every_steps": "[1, inf)",
        "checkpoint_every_minutes": "(0, 1e6]",
        "max_steps": "[1, inf)",
        "min_steps": "[1, inf)",
        "keep_checkpoints": "[1, inf)",
        "grace_seconds": "(0, 1e6]",
        "profile_steps": "[0, 1000]",
    }

    def check(self) -> None:
        known = (*ADAPTABLE, "global_batch_size")
        if unknown := [name for name in self.adaptable or () if name not in known]:
            raise SettingsError(f"--adaptable has {unknown[0]}: choose from {', '.join(known)}")
        if self.autocast not in ("none", "auto") and self.dtype != "float32":
            raise SettingsError(
                f"--autocast {self.autocast} needs float32 parameters: remove --dtype {self.dtype} or --autocast"
            )


@dataclass(frozen=True)
class EmulationSettings(Section):
    """Emulated computation, for trying out a cluster as if the model were larger or the machine slower."""

    emulated_step_seconds: float = 0.0
    """Sleep so that a step's computation takes this many seconds on average, a third in the forward pass and the rest
    in the backward pass. With 0, a step takes its real time. With --global-batch-size, it is the time in which one rank
    would compute the whole batch.
    """
    emulated_jitter: float = 0.0
    """The standard deviation of that time relative to its mean. Each step of each rank draws from a lognormal."""
    emulated_rank_slowness: tuple[float, ...] | None = None
    """One factor on that time per rank. With "1 1 1 2", the last rank takes twice as long. The default is 1 for all."""

    INTERVALS: ClassVar[dict[str, str]] = {
        "emulated_step_seconds": "[0, 1e6]",
        "emulated_jitter": "[0, 10]",
        "emulated_rank_slowness": "(0, 1e6]",
    }

    def check(self) -> None:
        if self.emulated_step_seconds == 0 and self != EmulationSettings():
            raise SettingsError(
                "--emulated-jitter and --emulated-rank-slowness need --emulated-step-seconds above 0"
            )
