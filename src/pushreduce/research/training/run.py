"""The objects that make up a run on one rank, and the saving and restoring of their state.

`loop.py` drives these objects and decides when a checkpoint is due. `checkpointing/` writes and verifies the files.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence
from contextlib import nullcontext
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from pushreduce import algorithms, torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.worker.optimizer_broadcast import broadcast_optimizer_state
from pushreduce.algorithms.worker.restoring import LoadedState, restore
from pushreduce.algorithms.worker.worker import Worker, build_algorithm
from pushreduce.communication.interface.agreement import agree, build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.research.training import joining
from pushreduce.research.training.checkpointing.checkpoint import Checkpoints, LoadedCheckpoint, fingerprint
from pushreduce.research.training.checkpointing.draft import CheckpointError
from pushreduce.research.training.checkpointing.stop_limit import StopLimit
from pushreduce.research.training.checkpointing.verified_files import copy_state, write_state
from pushreduce.research.training.compute.device_batches import DeviceBatches
from pushreduce.research.training.compute.emulated_compute import EmulatedCompute
from pushreduce.research.training.evaluate import reestimate_batch_norm
from pushreduce.research.training.global_batches import AssignedOrder, DividedOrder, PartsOrder
from pushreduce.research.training.milestones import Milestones
from pushreduce.research.training.model import compile_model
from pushreduce.research.training.moving_average import MovingAverage
from pushreduce.research.training.rank_model import RankModel
from pushreduce.research.training.replication.checkpoints import ReplicatedCheckpoints
from pushreduce.research.training.replication.copy_policy import CopyPolicy
from pushreduce.research.training.reporting.append_only_file import disk_failure_handler
from pushreduce.research.training.reporting.metrics import MetricsRecord, RunMetadata
from pushreduce.research.training.reporting.trace import Trace
from pushreduce.research.training.reporting.view import RunView
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.schedule import LearningRate, build_optimizer
from pushreduce.research.training.settings.command_line import with_algorithm
from pushreduce.research.training.settings.run import Settings
from pushreduce.research.training.shared_data import SharedOrder
from pushreduce.settings.atomic_file import atomic_directory, atomic_file
from pushreduce.settings.error_text import listed
from pushreduce.settings.section import option
from pushreduce.workloads.batches import InterleavedOrder, SampleStream
from pushreduce.workloads.interface import Workload

logger = logging.getLogger(__name__)


_SHARE_OF_GRACE = 1 / 3
"""The part of its `StopLimit` for which a stopping run copies its checkpoint. A resumed run can finish the copying."""


class Run:
    """One rank's part of a run, set up but not yet started.

    Args:
        settings: The resolved and validated settings.
        communicator: This rank's communicator.
        workload: This rank's workload.
        model: The model to train, already on `device` (see `model.py`).
        run_directory: The directory for all output.
        device: The device of the model.
        recorded_ranks: The ranks that write a metrics file. By default all ranks do.

    Raises:
        ValueError: The settings do not fit the data. All ranks raise the error.
    """

    def __init__(
        self,
        settings: Settings,
        communicator: Communicator,
        workload: Workload,
        model: nn.Module,
        run_directory: RunDirectory,
        device: torch.device,
        recorded_ranks: Sequence[int] | None = None,
    ) -> None:
        self.settings = settings
        self.communicator = communicator
        self.workload = workload
        self.run_directory = run_directory
        self.device = device
        self.view: RunView | None = None  # Only rank 0 has a view.
        self.on_disk_failure = disk_failure_handler(settings.training.disk_failure)
        self.recorded_ranks = range(communicator.size) if recorded_ranks is None else recorded_ranks

        self.model = model
        is_scaled = settings.training.autocast == "float16"
        self.scaler = torch.amp.GradScaler(device.type) if is_scaled else None
        self.optimizer = build_optimizer(settings.optimizer, model, takes_scaler=is_scaled)
        self.trace: Trace | None = None
        if settings.trace:  # Opening the file may fail on only some hosts, so the ranks agree on the outcome.
            make_trace = partial(Trace, run_directory, communicator.rank, communicator.size)
            self.trace = build_on_all(communicator, make_trace)
        self.emulated_compute = EmulatedCompute(  # Built first, so that its hooks run before the algorithm's.
            settings.emulation,
            model,
            communicator,
            seed=settings.seed,
            passes_per_step=settings.optimizer.accumulation_steps,
            communication_seconds=lambda: self.algorithm.stats.communication_seconds,
        )
        self._worker = Worker(list(model.parameters()), lambda _: self._build_algorithm())
        self._refuse_shards_of_other_workers()
        self._later_choice = ""
        """The options by which `auto` has replaced the algorithm of the run's settings file."""
        self._sharded: RankModel | None = None
        if (shards := self._worker.sharded) is not None:
            from pushreduce.research.training.sharding import ShardedRankModel  # FSDP is slow to import.

            self._sharded = ShardedRankModel(self.algorithm, shards, workload, settings.training.autocast)
        self.moving_average: MovingAverage | None = None
        if settings.optimizer.ema_decay is not None:
            self.moving_average = MovingAverage(
                self.algorithm,
                decay=settings.optimizer.ema_decay,
                samples=settings.optimizer.reference_batch_size,
            )
        if settings.training.compile:
            compile_model(model)
        torch.manual_seed(settings.seed * 100_003 + communicator.rank + 1)  # Dropout differs by rank.
        if settings.join is not None:
            torch.seed()  # Every host has a rank 0.
        self.shared_order: SharedOrder | None = None
        """The order of the batches that the ranks share out, or None if each rank trains on its own shard."""
        self.divided_order: DividedOrder | None = None
        """The same object as `parts` if the ranks divide each batch and all take every step, and otherwise None."""
        self.parts: PartsOrder | None = None
        """The order of this rank's parts of the global batches, or None without --global-batch-size."""
        if (batch_size := settings.optimizer.global_batch_size) is not None and self.algorithm.has_own_pace:
            self.parts = assigned = AssignedOrder(workload, self._worker, batch_size)
            self.shared_order = assigned.units
            batches = assigned.batches
        elif batch_size is not None:
            self.parts = self.divided_order = DividedOrder(workload, self._worker, batch_size)
            batches = self.divided_order.batches
        elif self.algorithm.has_own_pace and settings.may_share_data and (whole := workload.whole_stream()):
            self.shared_order = SharedOrder(whole, self._worker, workload.batch_size_per_rank)
            batches = whole.batches.in_order(self.shared_order)
        elif settings.join is not None:
            raise ValueError(f"each rank of {workload.name} can read only its own shard: remove --join")
        else:
            workload.keep_only_shard()
            batches = workload.train_batches()
        if self._worker.live is not None and self.shared_order is not None:
            joining.share_out(self._worker.live, settings, workload, self.shared_order)
        dtype = next(model.parameters()).dtype
        self.batches = DeviceBatches(batches, device, dtype, channels_last=settings.training.channels_last)
        self.samples_per_step = settings.optimizer.samples_of_step(workload.batch_size_per_rank, 1)
        """The maximum number of samples that one rank processes in a step. It is the same on all ranks."""
        self.global_batch_size = settings.optimizer.samples_of_step(
            workload.batch_size_per_rank, communicator.size
        )
        self.learning_rate = LearningRate.of_run(settings, workload, communicator.size)
        self.account = account_of(communicator)
        self.copy_policy: CopyPolicy | None = None
        self.checkpoints = self._open_checkpoints()
        self._last_checkpoint_at = communicator.clock.now()
        self.stop_limit = StopLimit(settings.training.grace_seconds)
        self._drain_seconds = 0.0  # The real time that the last step and `worker.finish()` took.
        self.milestones = Milestones(
            settings.training,
            workload.num_train_samples,
            self.global_batch_size,
            # Shards need all ranks of a host for each pass, and hosts that come and go share no average.
            drains_to_evaluate=settings.training.drain_to_evaluate
            or self._sharded is not None
            or settings.join is not None,
        )
        self.run_metadata = RunMetadata(
            workload.metrics, algorithms.spec(settings.algorithm).shows, workload.sample_noun
        )
        self.num_steps = 0
        self.wall_seconds = 0.0  # Counts training only, without evaluations and checkpoints.
        self._job_throughput = joining.JobThroughput()
        self.resumed_from_samples = 0
        self.validation_loss_before: float | None = None
        """The loss before the run's first step. It is measured only for a pretrained model."""

    def _build_algorithm(self) -> Algorithm:
        settings = self.settings
        return build_algorithm(
            settings.algorithm,
            self.model,
            self.optimizer,
            self.communicator,
            settings.of_algorithm,
            worker=settings.worker,
            seed=settings.seed,
            max_grad_norm=settings.optimizer.max_grad_norm,
            scaler=self.scaler,
            recorder=self.trace.record if self.trace else None,
            join=settings.join,
        )

    def _refuse_shards_of_other_workers(self) -> None:
        """Raises ValueError if the shards were built for other workers, as when `streaming` has chosen the hosts."""
        built_for = self.workload.shards_are_for
        workers = list(self.algorithm.worker_of_rank)
        if built_for is not None and list(built_for) != workers:
            raise ValueError(
                f"build_shards() of {self.workload.name} was called for "
                f"{describe_workers(max(built_for) + 1, len(workers))}, but {self.settings.algorithm} runs with "
                f"{describe_workers(max(workers) + 1, len(workers))}: give that as --algorithm, with --worker "
                f"{self.settings.worker}"
            )

    def _replace_algorithm(self, options: str) -> None:
        """Continues with a later choice of `auto`. Call it on all ranks, after `worker.finish()`."""
        self._later_choice = options
        self.settings = with_algorithm(self.settings, options)
        self._worker.rebuild(self._worker.parameters)
        self.checkpoints.worker_of_rank = list(self.algorithm.worker_of_rank)
        for follower in (self.divided_order, self.moving_average):
            if follower is not None:
                follower.continue_with(self.algorithm)
        if self.copy_policy is not None:
            self.copy_policy.are_states_alike = algorithms.spec(self.settings.algorithm).is_baseline

    @property
    def algorithm(self) -> Algorithm:
        """The algorithm that the worker runs."""
        return self._worker.algorithm

    @property
    def num_workers(self) -> int:
        """The number of workers. With --join, it counts every host that has taken part, and is right on rank 0 only."""
        leader = self._worker.live_leader
        return len(leader.ledger.labels) if leader else self.algorithm.progress.size

    @property
    def facts_of_joining(self) -> dict[str, Any]:
        """Further entries of the summary."""
        return joining.summarise(leader, self._job_throughput) if (leader := self._worker.live_leader) else {}

    def _open_checkpoints(self) -> Checkpoints:
        directory = self.run_directory.checkpoints
        replica = self.run_directory.replica
        keep = self.settings.training.keep_checkpoints
        workers = self.algorithm.worker_of_rank
        if replica is not None and replica.identity.is_replicated:
            checkpoints = ReplicatedCheckpoints(directory, replica, keep=keep, worker_of_rank=workers)
            if replica.disks.are_several:
                mode = self.settings.training.copy_rank_states
                self.copy_policy = CopyPolicy(mode, self.communicator, replica.disks, self.device)
                self.copy_policy.are_states_alike = algorithms.spec(self.settings.algorithm).is_baseline
                checkpoints.copies_rank_states = self.copy_policy.copies
            if (exchange := replica.exchange) is not None:
                self.account.bytes_copied = lambda: exchange.bytes_sent
            return checkpoints
        return Checkpoints(directory, self.communicator, keep=keep, worker_of_rank=workers)

    @property
    def rank_model(self) -> RankModel:
        """This rank's part of the model. `algorithm.model` is always the whole one."""
        return self._sharded or RankModel(self.algorithm, self.workload, self.settings.training.autocast)

    @cached_property
    def data_description(self) -> dict[str, int | str]:
        """The workload's facts about its data, which every checkpoint records."""
        return self.workload.describe_data()

    # Checkpoints

    def _pause_for_checkpoint(self, record: MetricsRecord) -> bool:
        """Waits for the previous checkpoint and saves a new one. Call it on all ranks, after `worker.finish()`.

        If background checkpoints are enabled, the call returns before the files are written. There are two exceptions:
        the last checkpoint of this process, and the retry after a failed one with `--disk-failure stop`. Other
        checkpoints are skipped while the previous one is still being copied between the hosts.

        Returns:
            Whether this checkpoint was a successful retry, in which case training may continue.

        Raises:
            CheckpointError: The checkpoint failed and the run must not continue without it. All ranks raise the error.
        """
        try:
            with self.account.during("checkpoints"):
                return self._save_checkpoint(record)
        finally:
            self._last_checkpoint_at = self.communicator.clock.now()

    def _save_checkpoint(self, record: MetricsRecord) -> bool:
        clock = self.communicator.clock
        progress = self.algorithm.progress
        start = clock.now()
        is_stopping = progress.stop_requested
        is_last = self.milestones.ended or is_stopping
        if self.copy_policy is not None:
            self.copy_policy.is_hurried = is_stopping
        record.flush()  # A run that resumes from this checkpoint must find all earlier metrics.
        is_retry = False
        try:
            if not self.checkpoints.make_way(is_last=is_last):
                return False
        except CheckpointError as error:
            is_retry = self.settings.training.disk_failure == "stop"
            if self.communicator.rank == 0:
                prefix = "retrying the checkpoint, because" if is_retry else "training continues, but"
                logger.warning("%s %s", prefix, error)
        in_background = self.settings.training.background_checkpoints and not (is_last or is_retry)
        try:
            # Signals run on real time, even in a simulation.
            since = time.monotonic() - self._drain_seconds
            self._save_run_state(in_background=in_background)
            if not is_last and self.communicator.local_rank == 0:
                self.checkpoints.when_written(
                    lambda: self.stop_limit.check_checkpoint(time.monotonic() - since)
                )
            if is_last or is_retry:
                is_hurried = progress.stop_requested and not is_retry
                seconds = _SHARE_OF_GRACE * self.stop_limit.seconds if is_hurried else math.inf
                self.checkpoints.await_copies(seconds)
        except CheckpointError as error:
            # After a stop request the user is told that the checkpoint is complete, so a failure must be an error.
            if is_stopping or self.settings.training.disk_failure == "stop":
                raise
            if self.communicator.rank == 0:
                logger.warning("training continues, but %s", error)
        pause = record.checkpoint(
            step=self.num_steps,
            samples=progress.samples,
            epoch=progress.samples / self.workload.num_train_samples,
            wall_seconds=self.wall_seconds,
            pause_seconds=clock.now() - start,
        )
        if self.view:
            self.view.tensorboard.checkpoint(pause)
        return is_retry

    def _is_checkpoint_overdue(self) -> bool:
        """Returns whether `--checkpoint-every-minutes` have passed on this rank's clock."""
        minutes = self.settings.training.checkpoint_every_minutes
        return (
            minutes is not None and self.communicator.clock.now() >= self._last_checkpoint_at + 60 * minutes
        )

    def _is_stopped_by_disk(self) -> bool:
        """Returns whether the run must stop because this rank failed to write its part of the pending checkpoint."""
        return self.checkpoints.has_failed and self.settings.training.disk_failure == "stop"

    def _save_run_state(self, *, in_background: bool = False) -> Path:
        """Saves a checkpoint and returns its directory. Call it on all ranks, after `worker.finish()`.

        See `Checkpoints.save` for `in_background`.
        """
        samples = self.algorithm.progress.samples
        with self._worker.consensus():
            consensus = _weights(self.algorithm.model) if self.checkpoints.writes_consensus else None
        algorithm_state = self.algorithm.state_dict()
        position = self.batches.state_dict()
        order = None if self._worker.live else self.shared_order  # With --join, the algorithm has the place.
        steps, positions = zip(
            *self.communicator.allgather((self.num_steps, _as_json(position))), strict=True
        )
        return self.checkpoints.save(
            self.num_steps,
            own_state={
                **self.rank_model.own_state(self.optimizer, algorithm_state),
                "scaler": self.scaler.state_dict() if self.scaler else None,
                "algorithm": algorithm_state,
                "moving_average": self.moving_average.state_dict() if self.moving_average else None,
                "batches": position,
                "torch_rng": torch.get_rng_state(),
                "cuda_rng": torch.cuda.get_rng_state(self.device) if self.device.type == "cuda" else None,
            },
            consensus_state=consensus,
            facts={
                "samples": samples,
                **_fixed_settings(self.settings),
                **({"fsdp": True} if self._sharded else {}),
                **({"later_choice": self._later_choice} if self._later_choice else {}),
                "steps_by_rank": list(steps),
                "batches_by_rank": list(positions),  # They outlive the disk of a rank's state.
                **({"shared_batches": order.gather_state()} if order else {}),
                **({"global_batches": self.divided_order.gather_state()} if self.divided_order else {}),
                "wall_seconds": self.wall_seconds,
                "validation_loss_before": self.validation_loss_before,
                "milestones": self.milestones.state_dict(),
                "data": self.data_description,
            },
            in_background=in_background,
        )

    def _restore_run_state(self) -> int:
        """Loads the newest intact checkpoint and returns its global sample count, or 0 if there is none.

        Call it on all ranks.
        """
        loaded = self.checkpoints.load_newest(fingerprint(self.model.state_dict()))
        if loaded is None:
            return 0
        facts = loaded.facts
        if (options := facts.get("later_choice")) and options != self._later_choice:
            if self.communicator.rank == 0:
                logger.info(
                    "the run continues with `%s`, which auto has chosen in place of its settings", options
                )
            self._replace_algorithm(options)
            del loaded
            return self._restore_run_state()  # Other workers may need other files of the checkpoint.
        fixed = _fixed_settings(self.settings)
        # Only the consensus model suits both a sharded run and a plain one.
        if loaded.consensus_state is None:
            fixed["fsdp"] = self.settings.training.fsdp
        for name, asked in fixed.items():
            if (saved := facts.get(name, False)) != asked:
                given = (
                    f"{option(name)} {saved}"
                    if isinstance(saved, str)
                    else option(name if saved else f"no_{name}")
                )
                raise ValueError(
                    f"{loaded.path} was saved with {given}: resume with that option, or start a new run in another "
                    "--run-dir"
                )
        if not self.settings.allow_other_data:
            _refuse_other_data(loaded.path, facts.get("data", {}), self.data_description)
        self.milestones.load_state_dict(facts["milestones"], facts["samples"])
        self.wall_seconds = facts["wall_seconds"]
        self.validation_loss_before = facts.get("validation_loss_before")
        steps_by_rank = dict(enumerate(facts["steps_by_rank"]))
        self.num_steps = steps_by_rank.get(self.communicator.rank, 0)
        self._restore_position(loaded)
        if loaded.own_state is not None:
            self._restore_own(self.rank_model.loadable(loaded.own_state, self.optimizer))
        # One shard's optimizer state cannot stand in for another's.
        elif loaded.surviving_state is not None and not (self._sharded or facts.get("fsdp")):
            self._restore_after_loss(loaded, loaded.surviving_state)
        else:
            self._load_consensus(loaded)
            restore(self.algorithm, LoadedState(facts["samples"]), is_exact=False)
            if self.moving_average is not None:
                self.moving_average.begin()
            lost = [] if self._share_optimizer(loaded) else ["the optimizer state"]
            if lost and self.moving_average is not None:
                lost.append("the moving average")
            if self.algorithm.common_state():
                lost.append("the outer momentum")
            if self.communicator.rank == 0:
                logger.log(
                    logging.WARNING if lost else logging.INFO,
                    "%s was saved by %s, so the run resumes with %s from its consensus model and %s",
                    loaded.path,
                    describe_workers(facts["num_workers"], facts["num_ranks"]),
                    describe_workers(self.algorithm.progress.size, self.communicator.size),
                    f"resets {listed(lost, 'and')}" if lost else "keeps the optimizer state",
                )
        return int(facts["samples"])

    def _share_optimizer(self, loaded: LoadedCheckpoint) -> bool:
        """Gives all ranks the optimizer state of one earlier rank, and returns whether any disk had one.

        Under all-reduce SGD, all ranks had that state. Otherwise it is still a far better estimate than none.
        """
        if self._sharded or loaded.facts.get("fsdp"):  # A shard's state cannot stand in for another's.
            return False

        def load() -> bool:
            state = self.checkpoints.any_rank_state(loaded.path) if self.communicator.rank == 0 else None
            if state is not None:
                self._restore_optimizer(state | {"scaler": None})
                self._restore_moving_average(state)
            return state is not None

        if is_loaded := agree(self.communicator, load)[0]:
            broadcast_optimizer_state(self.communicator, self.optimizer, always=True)
            if self.moving_average is not None:
                self.moving_average.broadcast()
        return is_loaded

    def _load_consensus(self, loaded: LoadedCheckpoint) -> None:
        assert loaded.consensus_state is not None
        self.rank_model.load_consensus(loaded.consensus_state)

    def _restore_own(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._restore_optimizer(state)
        restore(self.algorithm, LoadedState(own=state["algorithm"]), is_exact=True)
        self._restore_moving_average(state)
        self._restore_generators(state)

    def _restore_after_loss(self, loaded: LoadedCheckpoint, state: dict[str, Any]) -> None:
        """Restarts all workers from the consensus model. A rank whose state is lost has another rank's `state`."""
        rank = self.communicator.rank
        self._load_consensus(loaded)
        self._restore_optimizer(state)
        restore(self.algorithm, LoadedState(own=state["algorithm"]), is_exact=False)
        self._restore_moving_average(state)
        if rank not in loaded.lost_ranks:
            self._restore_generators(state)
        if rank == 0:
            logger.warning(
                "no disk has the state of rank %s in %s, so a surviving rank's optimizer state takes its place. All "
                "workers restart from the consensus model%s, and reset the rest of the algorithm's state%s",
                listed(map(str, loaded.lost_ranks), "and"),
                loaded.path,
                " and the outer momentum"
                if any(tensor.any() for tensor in self.algorithm.common_state().values())
                else "",
                ", such as the residuals of compression" if state["algorithm"].get("rests") else "",
            )

    def _restore_optimizer(self, state: dict[str, Any]) -> None:
        asked = [{k: v for k, v in g.items() if k != "params"} for g in self.optimizer.param_groups]
        for group, hyperparameters in zip(state["optimizer"]["param_groups"], asked, strict=True):
            # The current settings take precedence, because the user may have changed them to resume.
            group.update(hyperparameters)
        self.optimizer.load_state_dict(state["optimizer"])
        if self.scaler is not None and state.get("scaler") is not None:
            self.scaler.load_state_dict(state["scaler"])

    def _restore_moving_average(self, state: dict[str, Any]) -> None:
        if self.moving_average is not None:
            if state.get("moving_average") is None:
                self.moving_average.begin()  # The stored run had no moving average.
            else:
                self.moving_average.load_state_dict(state["moving_average"])

    def _restore_position(self, loaded: LoadedCheckpoint) -> None:
        """Returns to the saved place in the data."""
        facts = loaded.facts
        rank = self.communicator.rank
        state = loaded.own_state or loaded.surviving_state
        if self._worker.live is not None:
            return
        if (order := self.divided_order or self.shared_order) is not None:
            saved = facts.get("global_batches" if self.divided_order else "shared_batches")
            if (num_repeated := order.restore(saved, facts["samples"])) and rank == 0:
                logger.warning(
                    "%s changed, so %d %s of this epoch are used again",
                    "the batch size or the ranks have" if self.divided_order else "the batch size has",
                    num_repeated,
                    self.workload.sample_noun,
                )
            is_kept = saved is not None
        else:
            position = None
            if state is not None and rank not in loaded.lost_ranks:
                position = state["batches"]
            elif facts["num_ranks"] == self.communicator.size:
                position = dict(enumerate(facts.get("batches_by_rank", ()))).get(rank)
            else:
                position = self._position_after_other_ranks(facts)
            is_kept = bool(position)  # It is empty if the ranks had no shards of their own.
            self.batches.load_state_dict(position or self._position_after(facts["samples"]))
        if not is_kept and rank == 0:
            logger.warning(
                "the ranks divide the data in another way than before, so the rest of this epoch is drawn anew"
            )

    def _position_after_other_ranks(self, facts: dict[str, Any]) -> dict[str, Any] | None:
        """Returns the place from which this rank takes what earlier ranks have left of the epoch, if that is known."""
        order = self.workload.train_batches().order
        if isinstance(order, InterleavedOrder):
            return order.state_after(facts["samples"])
        states = facts.get("batches_by_rank")
        if isinstance(order, SampleStream) and self.settings.data.has_like_shards and states and all(states):
            return order.state_after(states, facts["samples"])
        return None

    def _position_after(self, samples: int) -> dict[str, Any]:
        """Returns the place that this rank would have reached in its shard, so that a restart does not go back to 0."""
        order = self.workload.train_batches().order
        num_batches = samples / self.communicator.size / self.workload.batch_size_per_rank
        return order.state_at(round(num_batches * order.stride))

    def _restore_generators(self, state: dict[str, Any]) -> None:
        torch.set_rng_state(state["torch_rng"])
        if state["cuda_rng"] is not None and self.device.type == "cuda":
            torch.cuda.set_rng_state(state["cuda_rng"], self.device)

    def _save_final_model(self) -> None:
        """Writes the consensus model's weights, or their moving average, to `model.pt`. Call it on all ranks."""
        average = self.moving_average
        with self._worker.consensus(), nullcontext() if average is None else average.in_place():
            if self.settings.training.batch_norm == "reestimate":
                reestimate_batch_norm(
                    self.model, self.workload, self.communicator, self.rank_model.own_passes
                )
            problems = agree(
                self.communicator, self._write_model if self.checkpoints.writes_consensus else str
            )
        if self.communicator.rank == 0 and any(problems):
            logger.warning("rank 0 has the final model, but %s", next(filter(None, problems)))

    def _write_model(self) -> str:
        """Returns the problem if another disk than rank 0's has failed and the run tolerates that, or else ""."""
        path = self.run_directory.model_pt
        rank = self.communicator.rank
        try:
            with atomic_file(path) as file:
                write_state(file, _weights(self.algorithm.model))
            if self.workload.exports and rank == 0:
                path = self.run_directory.exported_model
                with atomic_directory(path, replace=True) as directory:
                    self.workload.export(self.algorithm.model, directory)
        except OSError as error:
            problem = (f"rank {rank} " if rank > 0 else "") + f"cannot save {path} ({error.strerror})"
            if rank > 0 and self.settings.training.disk_failure == "warn":
                return problem
            raise CheckpointError(f"{problem}: free some disk space, then rerun with --resume") from error
        return ""


def _as_json(position: dict[str, Any]) -> dict[str, Any] | None:
    """Returns a position in the data if a manifest can hold it. Other packages' workloads may use any plain type."""
    is_json = all(isinstance(leaf, int | float | str | None) for leaf in torch_private.tree_leaves(position))
    is_flat = all(isinstance(key, str) and not isinstance(value, dict) for key, value in position.items())
    return position if is_json and is_flat else None


def _fixed_settings(settings: Settings) -> dict[str, str | bool]:
    """Returns the settings that a resumed run must keep, because they determine the contents and order of its state."""
    return {
        "algorithm": settings.algorithm,
        "optimizer": settings.optimizer.optimizer,
        "channels_last": settings.training.channels_last,
        "decay_norms_and_biases": settings.optimizer.decay_norms_and_biases,
    }


def _refuse_other_data(path: Path, saved: dict[str, int | str], current: dict[str, int | str]) -> None:
    """Raises ValueError if a checkpoint was trained on other data. All ranks have the same descriptions."""
    for subject, value in current.items():
        if saved.get(subject, value) != value:
            raise ValueError(
                f"{path} was trained on other data (the {subject} was {saved[subject]} and is now {value}): check "
                "--data-dir and the working directory, or add --allow-other-data"
            )


def describe_workers(num_workers: int, num_ranks: int) -> str:
    """Returns a phrase such as "4 ranks", or "2 workers on 4 ranks" if there are fewer workers than ranks."""
    ranks = f"{num_ranks} ranks" if num_ranks > 1 else "1 rank"
    if num_workers == num_ranks:
        return ranks
    return f"{num_workers} workers on {ranks}" if num_workers > 1 else f"1 worker on {ranks}"


def _weights(model: nn.Module) -> dict[str, torch.Tensor]:
    """Returns a state dict of CPU tensors, in which only tied weights share memory."""
    return copy_state(dict(model.state_dict()))
