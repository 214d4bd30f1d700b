"""The communication hook that any DDP script can register, also under plain torchrun."""

# DDP compares a hook's annotations with its own classes, so they must not become strings here.
from numbers import Integral
from typing import Any, Literal

import torch
import torch.distributed as dist

from pushreduce.algorithms.worker.hook_link import HookLink
from pushreduce.algorithms.worker.sharding.shard_averager import HYBRID_SHARDING, ShardAverager
from pushreduce.algorithms.worker.sharding.sharded_models import Sharding
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.part_averaging import averaging_among
from pushreduce.communication.runtime import launch
from pushreduce.communication.torch_distributed.group_averaging import GlooAveraging, GroupAveraging
from pushreduce.compression.setting import WIDTHS, Compression, compression_named, compression_of_width
from pushreduce.gradients.hooks.bucket_averager import BucketAverager
from pushreduce.optimizer.collectives.group_calls import GroupCalls
from pushreduce.uncompiled import uncompiled

_EXACT_BITS = WIDTHS[0]
_KEYS = ("position", "shapes", "residuals")


class CompressionState:
    """The settings of `compression_hook` for one model, and what the compression has left out so far.

    It can be pickled and copied. Its residuals differ between the ranks, so only the rank that has saved them takes
    them back. Any other rank starts without residuals, which loses one step's rounding errors.

    Args:
        bits: The bits in which a gradient's values travel: 32, 16, 8, 4, 3 or 2. With "auto", the hook times the steps
            and takes the most bits that do not slow them, and rank 0 prints its choice. 32 bits give DDP's result.
        process_group: The group that the DDP wrapper was given, if that is not the default one. It is not pickled, so
            set this attribute again after loading.

    Raises:
        ValueError: If `bits` is none of those values.
    """

    def __init__(
        self, bits: int | Literal["auto"] = "auto", process_group: dist.ProcessGroup | None = None
    ) -> None:
        if bits != "auto" and not (isinstance(bits, Integral) and bits in WIDTHS):
            widths = ", ".join(map(str, WIDTHS))
            raise UsageError(f'bits is {bits!r}: give "auto" or one of {widths} as an int')
        self._bits = bits
        self.process_group = process_group
        self._has_lost_group = False
        """Whether the state had a process group before it was pickled."""
        self._averager: BucketAverager | ShardAverager | None = None
        self._loaded = _state_without_residuals()
        """The state from which the averager will start."""
        self._position: list[int] = []
        """This process's global rank and the size of its group, once the hook has run."""

    @property
    def bits(self) -> int | Literal["auto"]:
        """The bits that were given to the constructor."""
        return self._bits

    @property
    def current_bits(self) -> int | None:
        """The bits in which the next gradients will travel, or None until the hook has run."""
        if self._averager is None:
            return None
        return self._averager.buckets.compression.width or _EXACT_BITS

    @property
    def bytes_sent(self) -> int:
        """The size of all encoded gradients so far. Among n hosts, each sends 2 (n - 1) / n times as many bytes."""
        return 0 if self._averager is None else self._averager.buckets.bytes_sent

    @property
    def seconds_waited(self) -> float:
        """How long this rank has waited for the means after its backward passes. Reading it never waits for a GPU."""
        return 0.0 if self._averager is None else self._averager.waits.seconds()

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's residuals as plain data. As in an optimizer's state, the tensors are not copies."""
        own = (
            self._loaded
            if self._averager is None
            else {"position": self._position, **self._averager.state_dict()}
        )
        # torch.distributed.checkpoint stores a key for one rank only, and loads only the keys that a state already has.
        # It treats a tuple as one value, so this entry brings all of a rank's residuals back into a new state.
        return {**own, _own_key(): tuple(own[key] for key in _KEYS)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Takes the residuals from a result of `state_dict` if they are this rank's, and otherwise clears its own.

        It does not communicate, and may be called before the hook has run.

        Raises:
            ValueError: If `state` is no such result. If it is that of another model, `backward()` may raise the error.
        """
        if not isinstance(state, dict) or not state.keys() >= set(_KEYS):
            found = (
                f"has the keys {sorted(state)}" if isinstance(state, dict) else f"is a {type(state).__name__}"
            )
            raise UsageError(f"the state {found}: pass a result of CompressionState.state_dict()")
        position, shapes, residuals = state.get(_own_key()) or (state[key] for key in _KEYS)
        if self._averager is None:
            copies = {place: residual.clone() for place, residual in residuals.items()}
            self._loaded = {"position": position, "shapes": shapes, "residuals": copies}
        else:
            own = residuals if position == self._position else {}
            self._averager.load_state_dict({"shapes": shapes, "residuals": own})

    def __getstate__(self) -> dict[str, Any]:
        has_group = self._has_lost_group or self.process_group not in (None, dist.group.WORLD)
        return {"bits": self._bits, "has_group": has_group, "state": self.state_dict()}

    def __setstate__(self, pickled: dict[str, Any]) -> None:
        CompressionState.__init__(self, pickled["bits"])
        self._has_lost_group = pickled["has_group"]
        self._loaded = {key: pickled["state"][key] for key in _KEYS}

    @uncompiled
    def _average(self, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        if self._averager is None:
            self._begin(self._new_averager(bucket.buffer().device))
        assert isinstance(self._averager, BucketAverager)
        return self._averager.average(bucket)

    def _begin(self, averager: BucketAverager | ShardAverager) -> None:
        self._averager = averager
        self.load_state_dict(self._loaded)
        self._loaded = _state_without_residuals()

    def _average_shards(self, sharding: Sharding) -> ShardAverager | None:
        """A `NewAverager` for the model that `compress_gradients` has been given."""
        world, replicas = dist.group.WORLD, sharding.replicas
        assert world is not None
        if sharding.obstacle_in_job or replicas is None:
            cause = sharding.obstacle_in_job or f"the model has no replicas: {HYBRID_SHARDING}"
            raise UsageError(f"compress_gradients cannot compress these gradients, because {cause}")
        if replicas.size() == 1:  # The script runs on a single host.
            return None
        device = sharding.parameters[0].device
        compression = self._agreed_compression(world, device)
        self._begin(
            averager := ShardAverager(_link_of_replicas(replicas, world, device), compression, sharding)
        )
        return averager

    def _new_averager(self, device: torch.device) -> BucketAverager:
        if self.process_group is None and self._has_lost_group:
            raise UsageError(
                "this CompressionState was pickled without its process group: set its attribute process_group"
            )
        group = self.process_group or dist.group.WORLD
        assert group is not None
        compression = self._agreed_compression(group, device)
        return BucketAverager(_link_for(group, device), compression)

    def _agreed_compression(self, group: dist.ProcessGroup, device: torch.device) -> Compression:
        self._position = [dist.get_rank(), group.size()]
        _refuse_other_bits(self._bits, group, device)
        bits = self._bits if group.size() > 1 else _EXACT_BITS
        return compression_named(bits) if bits == "auto" else compression_of_width(bits)


def _refuse_other_bits(bits: int | Literal["auto"], group: dist.ProcessGroup, device: torch.device) -> None:
    """Raises UsageError on all ranks unless they have the same bits. It is collective."""
    choices = ["auto", *WIDTHS]
    counts = torch.tensor([float(choice == bits) for choice in choices], dtype=torch.float32, device=device)
    group.allreduce([counts]).wait()
    given = [str(choice) for choice, count in zip(choices, counts.tolist(), strict=True) if count]
    if len(given) > 1:
        raise UsageError(
            f"the ranks' CompressionStates have the bits {' and '.join(given)}: give all the same"
        )


def compression_hook(state: CompressionState, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
    """Averages a bucket of gradients in the bits of `state`, while the backward pass goes on.

    When `backward()` returns, `.grad` holds the same mean on all ranks. Register the hook on every rank:

        model.register_comm_hook(pushreduce.CompressionState(bits="auto"), pushreduce.compression_hook)

    Raises:
        ValueError: If `state` is no `CompressionState`, or DDP uses torch.compile's "python_reducer".
    """
    if not isinstance(state, CompressionState):
        raise UsageError(f"the state of compression_hook is {state!r}: pass a pushreduce.CompressionState()")
    if isinstance(bucket, tuple):
        raise UsageError(
            'compression_hook needs the buckets that "python_reducer" lacks: set the option optimize_ddp of '
            'torch.compile to "ddp_optimizer", or remove the hook'
        )
    return state._average(bucket)


def _own_key() -> str:
    return f"rank {dist.get_rank() if dist.is_initialized() else 0}"


def _state_without_residuals() -> dict[str, Any]:
    return {"position": [], "shapes": [], "residuals": {}}


def _link_for(group: dist.ProcessGroup, device: torch.device) -> HookLink:
    """Returns the link through a running job of pushreduce if there is one, and otherwise beside the group.

    Raises:
        UsageError: If the job's link cannot serve the group, and no other may be opened.
    """
    is_our_group = isinstance(group, GroupCalls)
    if (is_our_group or launch.is_under_ddp()) and group.size() == dist.get_world_size():
        # Under plain torchrun, a script does not pay for the import of the algorithms.
        from pushreduce.gradients.hooks.job_link import JobLink

        return JobLink(group)
    if is_our_group:
        raise UsageError(
            "on pushreduce's process group, compression_hook averages only over all ranks: remove the hook, or give "
            "the script torch's own group with --trusted-network"
        )
    beside = GlooAveraging(group, device)
    return HookLink(group, GroupAveraging(group, beside), beside)


def _link_of_replicas(group: dist.ProcessGroup, world: dist.ProcessGroup, device: torch.device) -> HookLink:
    """Works like `_link_for`, for the replicas of a shard. All ranks choose their bits together."""
    if isinstance(world, GroupCalls) or launch.is_under_ddp():
        from pushreduce.gradients.hooks.job_link import JobLink

        return JobLink(group)
    whole = GlooAveraging(world, device)
    beside = averaging_among(whole, dist.get_process_group_ranks(group))
    return HookLink(group, GroupAveraging(group, beside), whole)
