"""Chooses the `BatchDivider` for a script, and times the steps that it takes.

`worker.live` is set under `join`, where hosts come and go. `worker.has_sampler` says whether one of pushreduce's
samplers or a prepared loader supplies its batches.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch.optim import Optimizer
from torch.utils.data import DataLoader

from pushreduce import algorithms
from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.algorithms.auto.explanation import since_resuming
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.worker.direct import can_send_directly
from pushreduce.communication.interface.agreement import agree, build_on_all
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.optimizer import joining
from pushreduce.optimizer.batches.dealer import Dealer, EqualParts, whole_number
from pushreduce.optimizer.batches.divided_loader import CollatingLoader, DividedLoader, seed_of
from pushreduce.optimizer.batches.divided_script import DividedScript
from pushreduce.optimizer.batches.divider import BatchDivider
from pushreduce.optimizer.batches.loader import batch_size_of, describe_loader, reads_whole_batches
from pushreduce.optimizer.batches.queued_loop import QueuedLoop
from pushreduce.optimizer.batches.unequal_speeds import EqualStepsNotice
from pushreduce.optimizer.choice.automatic_choice import AutomaticChoice
from pushreduce.optimizer.guards.schedule import ScheduleCheck
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.optimizer.resuming.part import StateKeeper
from pushreduce.optimizer.speed.meter import SpeedMeter
from pushreduce.optimizer.speed.step_clock import StepClock, steps_in_state
from pushreduce.optimizer.speed.widths import report_width


def refuse_without_local_steps(name: str, worker: GuardedWorker) -> None:
    """Raises UsageError, with the lines of a `DividedStep`, if `prepare` does not serve the named algorithm.

    A sharded model cannot have such a step. It needs none, because FSDP weights the ranks' equal parts equally.
    """
    # The names that choose their settings may be running another algorithm at present.
    is_chosen = name in algorithms.SELF_CHOOSING
    averages_gradients = (
        name != algorithms.STREAMING if is_chosen else worker.algorithm.replicas_are_identical
    )
    if not averages_gradients or worker.sharded is not None:
        return
    removed, lines = "it and the DistributedOptimizer", "step = pushreduce.DividedStep(model, optimizer)"
    if name == ALL_REDUCE.algorithm:
        algorithm: Any = worker.algorithm
        lines = f'{lines.removesuffix(")")}, compression="{algorithm.settings.chosen_compression.name}")'
    elif name != algorithms.AUTO:
        arguments = f'"{name}"' if is_chosen else f'"{name}", ...'
        removed = "it"
        lines = f"optimizer = pushreduce.DistributedOptimizer(optimizer, model, {arguments}); {lines}"
    raise UsageError(
        f"prepare() deals out samples only for local steps, and {name} takes none: remove {removed}, write "
        f"`{lines}`, and replace `loss_of(batch).backward()` by `loss = step.backward(batch, loss_of)`"
    )


class _OwnBatches(BatchDivider):
    """The divider of a script that draws its batches itself, or from a `SharedBatchSampler`.

    Args:
        is_divided: Whether the script has passed `divide_batches=True`. This divider can then take a step only on a
            host that has joined with a sampler. In all other cases, another divider must replace it first.
    """

    def __init__(self, optimizer: Any, worker: GuardedWorker, *, is_divided: bool) -> None:
        self._optimizer = optimizer
        self._worker = worker
        self._is_divided = is_divided

    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        """Takes the worker's step, and warns if hosts with `join` seem to train on the same data.

        If the worker gets None for the samples, it takes part in the step without a gradient.

        Raises:
            UsageError: If the script has passed `divide_batches=True`, but nothing divides its batches. With
                that option, also if `num_samples` is missing or has a fraction.
        """
        worker = self._worker
        is_alone = worker.live is None and worker.coordinator.communicator.size == 1
        if self._is_divided and not (is_alone or (worker.live and worker.has_sampler)):
            raise UsageError(
                "this optimizer is to divide batches, but has none: give it to a DividedStep or a "
                "DividedBatchSampler. Neither can serve two such optimizers: wrap a list of both in one"
            )
        if self._is_divided and not is_alone:
            num_samples = whole_number(num_samples) or None
        elif num_samples is None:
            num_samples = self._optimizer.samples_per_step
        self._worker.step(num_samples if is_usable else None)
        joining.warn_of_same_data(self._worker)


class ScriptBatches:
    """The side of a `DistributedOptimizer` that concerns its batches. The methods that set a divider are collective.

    At first, `divider` leaves the batches to the script. These methods replace it:

    - `prepare` sets a `QueuedLoop` if the ranks take unequal steps, and otherwise `EqualParts`.
    - `deal_with` sets a `Dealer`, also for a sampler.
    - `divide_with` sets the divider of a divided step.
    - `follow_ddp` sets the divider of a DDP script.

    Args:
        keeper: Saves and loads the optimizer's state, and holds the worker.
        automatic: The object that chooses for `auto`, `forecast` or `streaming`, or None under other algorithms.
        is_announced: Whether the script has passed `divide_batches=True`.
        has_own_pace: Whether it has asked for unequal steps.
        meter: The meter of the optimizer's earlier steps, if DDP has taken some.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        keeper: StateKeeper,
        automatic: AutomaticChoice | None,
        *,
        is_announced: bool,
        has_own_pace: bool,
        meter: SpeedMeter | None = None,
    ) -> None:
        self._optimizer = optimizer
        self._keeper = keeper
        self._worker = worker = keeper.worker
        self._automatic = automatic
        self.is_announced = is_announced
        self._has_own_pace = has_own_pace
        device = worker.algorithm.parameters.device
        self.clock = meter.clock if meter else StepClock(worker.coordinator.stopwatch, device)
        self._is_resumed = False
        self._meter = meter or self._new_meter()
        self._notice = EqualStepsNotice(worker, self.clock, is_automatic=automatic is not None)
        """The notice that tells the user how much time equal batches waste on ranks of unequal speeds."""
        self.divider: BatchDivider = _OwnBatches(optimizer, worker, is_divided=is_announced)
        self.schedule_check: ScheduleCheck | None = None
        """The check that warns if ranks with unequal steps let the learning rate follow their own steps."""
        worker.at_drain = self._at_drain

    def _new_meter(self) -> SpeedMeter | None:
        """Returns a meter if the speed of fixed ranks is to be reported. It is collective."""
        coordinator = self._worker.coordinator
        is_wanted = self._automatic is not None or has_agent()
        if not (is_wanted and self._worker.live is None and can_send_directly(coordinator.communicator)):
            return None
        meter = SpeedMeter(coordinator, self.clock)
        if self._automatic is None:
            meter.begin_named_algorithm()
        return meter

    @property
    def are_divided(self) -> bool:
        """Whether the ranks divide each batch, or the script has announced that they will."""
        return self.is_announced or isinstance(self.divider, DividedScript)

    @property
    def has_divider(self) -> bool:
        """Whether pushreduce gives the ranks their batches."""
        return self.are_divided or self._worker.has_sampler

    def prepare(
        self, loader: DataLoader[Any], schedulers: Sequence[Any], epochs: int | None
    ) -> tuple[Any, ...]:
        """Sets the divider for a loader, and returns the loader and the schedulers that the script must use.

        It raises UsageError if the arguments are unsuitable, or if the ranks' loaders or epochs differ. See
        `DistributedOptimizer.prepare` for the arguments.
        """
        worker = self._worker
        worker.refuse_closed()
        seed, *_ = worker.coordinator.all_gather_object("prepare()", seed_of(loader))
        ranks = worker.coordinator.communicator
        # `agree` returns all ranks' results, and raises on all ranks if one of them refuses its arguments.
        facts_of_first, *facts_of_others = agree(ranks, lambda: self._describe(loader, schedulers, epochs))
        for name, value in facts_of_first.items():
            if any(other_facts[name] != value for other_facts in facts_of_others):
                raise UsageError(
                    f"{name} differs between the ranks: give all the same loader of one machine, with all the data, "
                    "split with the same seed, or leave out prepare() if each rank has data of its own"
                )
        if self._has_own_pace:
            queued = build_on_all(
                ranks, lambda: QueuedLoop(loader, self._keeper, self.global_samples, epochs)
            )
            self.divider = queued
            self.schedule_check = queued.schedule_check
            worker.has_sampler = True
            # A `QueuedLoop` is both divider and loader. `follow` ties a scheduler to the whole job's progress.
            return queued, *(
                None if scheduler is None else queued.follow(scheduler) for scheduler in schedulers
            )
        dealer = self.divider
        if not isinstance(dealer, EqualParts):  # A further loader shares the dealer of the first.
            dealer = self.deal_with(EqualParts, batch_size_of(loader))
        # A `DividedLoader` loads only this rank's samples. A `CollatingLoader` reads all and keeps some.
        loader_class = CollatingLoader if reads_whole_batches(loader) else DividedLoader
        return loader_class(loader, dealer, seed), *map(dealer.share_metric, schedulers)

    def _describe(self, loader: object, schedulers: Sequence[Any], epochs: int | None) -> dict[str, object]:
        """Returns the facts about `prepare`'s arguments that must be the same on all ranks.

        It raises UsageError if an argument is unsuitable, or if the optimizer cannot take another loader.
        """
        facts = describe_loader(loader)
        for scheduler in schedulers:
            is_scheduler = hasattr(scheduler, "step") and not isinstance(scheduler, Optimizer)
            if scheduler is not None and not is_scheduler:
                raise UsageError(
                    f"prepare() takes the training loader and its schedulers, but got a {type(scheduler).__name__} "
                    "too: leave that out"
                )
        if epochs is not None and not (isinstance(epochs, int) and epochs >= 1):
            raise UsageError(f"prepare() got {epochs=}: it must be a whole number of at least 1")
        takes_more_loaders = isinstance(self.divider, EqualParts)
        if (self._worker.has_sampler or isinstance(self.divider, DividedScript)) and not takes_more_loaders:
            raise UsageError(
                "the optimizer has its batches already: iterate over the same loader in every epoch"
            )
        return {**facts, "epochs": epochs}

    def deal_with[D: Dealer](self, kind: type[D], batch_size: int) -> D:
        """Gives each rank a part of every batch of the script's own loop, and returns the dealer."""
        if self._automatic is not None:
            self._automatic.divide_batches(self._worker)
        self.divider = dealer = kind(self._keeper, self.clock, self._automatic, batch_size)
        self._worker.has_sampler = True
        return dealer

    def divide_with[D: DividedScript](
        self, new_divider: Callable[[GuardedWorker, StepClock, AutomaticChoice | None], D]
    ) -> D:
        """Makes a divided step compute the gradients, and returns its divider."""
        if self._worker.has_sampler or isinstance(self.divider, DividedScript):
            raise UsageError(
                "the optimizer has its batches already: give it either to one DividedStep, or a loader to prepare()"
            )
        if self._automatic is not None:
            self._automatic.divide_batches(self._worker)
        self.divider = divider = new_divider(self._worker, self.clock, self._automatic)
        return divider

    def follow_ddp(self, divider: BatchDivider) -> None:
        """Leaves each rank the batches that a DDP script gives it."""
        self.divider = divider
        self._notice.follow_ddp()

    def global_samples(self) -> int:
        """Returns the samples that all ranks have trained on.

        A script that reads them may compute its learning rate from them, so `schedule_check` then allows a
        change of that rate.
        """
        if self.schedule_check is not None:
            self.schedule_check.note_reading()
        # A loaded state waits in `loaded` until the algorithm takes it over.
        loaded = self._worker.loaded
        if loaded is None or loaded.samples is None:
            return self._worker.algorithm.progress.samples
        return loaded.samples

    def step(self, num_samples: int | None, *, is_usable: bool) -> None:
        """Takes a step through the divider, times it, and gives the choice a chance to change the algorithm."""
        self._worker.refuse_closed()
        if self.schedule_check is not None:
            self.schedule_check.before_step()
        if not self.clock.num_steps:
            self.clock.num_earlier_steps = self.clock.num_earlier_steps or steps_in_state(self._optimizer)
            loaded = self._worker.loaded
            self._is_resumed = bool(self.clock.num_earlier_steps or (loaded and loaded.samples))
            if self._automatic is not None:
                self._automatic.is_resumed = self._is_resumed
        with self._worker.keeping_books():
            if self._automatic is not None and not self._automatic.is_final:
                self._automatic.end_passes()
            self.divider.take_step(num_samples, is_usable=is_usable)
        # A choice is made by these times, which arrive a step or two late unless the clock waits for the GPU.
        awaits_choice = self._automatic is not None and not self._automatic.is_final
        self.clock.end_step(waits_for_gpu=awaits_choice, num_samples=float(num_samples or 1))
        with self._worker.keeping_books():
            self.divider.after_step()
            self._report_speed()
            if self._automatic is not None:
                self._automatic.after_step(self._worker, self.clock)
        if self._meter is not None:
            self._worker.utilisation.speed_up = self._meter.speed_up
        if self.schedule_check is not None:
            self.schedule_check.after_step()

    def _say_width(self, line: str) -> None:
        say_above_bars(f"pushreduce: {since_resuming(line) if self._is_resumed else line}")

    def _report_speed(self) -> None:
        """Gives the meter a step, and tells it and the user of a new width or choice."""
        automatic = self._automatic
        is_new_width = (automatic is None or automatic.is_final) and report_width(
            self._worker.algorithm, self._job, self._say_width
        )
        if is_new_width and automatic is not None:
            automatic.has_named_model = True
        if self._meter is None:
            return
        if is_new_width:
            self._meter.begin_choice()
        if automatic is not None:
            automatic.tell(self._meter)
        if not self._worker.has_dropped_step:  # The other ranks have lost such a step in a restart.
            self._meter.after_step()

    @property
    def _job(self) -> Job | None:
        """What is known of the job whose batches the ranks divide, if they do."""
        if self._automatic is not None:
            return self._automatic.job
        if isinstance(self.divider, DividedScript):
            return Job(differences=tuple(self.divider.notices.differences))
        return None

    def _at_drain(self) -> None:
        """Runs on all ranks at the end of every drain."""
        if not self.are_divided:
            self._notice.at_drain()
        if self.schedule_check is not None:
            # All ranks are at the same point here, so the script may change its learning rate.
            self.schedule_check.allow_change()
        self.divider.at_drain()
        if self._meter is not None:
            self._meter.at_drain()
        if self._automatic is not None:
            self._automatic.at_drain()
