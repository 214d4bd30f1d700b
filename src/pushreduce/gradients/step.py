"""`DividedStep`, with which a plain training loop computes one machine's gradient on several."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from functools import partial, reduce
from operator import add
from typing import Any

import torch
from torch import nn

from pushreduce.algorithms.components.combined_optimizer import CombinedOptimizer
from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime import launch
from pushreduce.compression.setting import compression_named
from pushreduce.gradients.epochs import Epochs
from pushreduce.gradients.mean_gradient import MeanGradient
from pushreduce.gradients.micro_batches import DividedMicroBatches
from pushreduce.gradients.named_algorithm import Synchroniser, combiner_of
from pushreduce.gradients.passes import DividedPasses, with_own_generators
from pushreduce.gradients.splitting.policy import SplitPolicy
from pushreduce.gradients.splitting.rows import Layout
from pushreduce.optimizer import process
from pushreduce.optimizer.batches.random_state import Generators
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.settings.format_version import check_format, with_format

type Loss = torch.Tensor | Mapping[str, torch.Tensor]
_LOSS = "loss"
_HOW_TO_ACCUMULATE = "step.accumulate()"


class DividedStep:
    """Computes the gradient of each batch on all ranks together. It replaces `loss.backward()` in a plain loop.

    Every rank runs the loop of one machine, with all the data and the whole batch size. A faster rank computes more
    rows of a batch, and all get its whole gradient in `.grad`. The optimizer, clipping, schedulers, evaluations and
    checkpoints therefore stay as they are. Without a launcher, the script trains as one plain process.

    Some batches are computed both whole and in slices, to verify that the loss may be split by rows. If it may not, as
    with a contrastive loss or BatchNorm, the ranks get whole micro-batches of `accumulate`.

    Create it on every rank, after `model.to(device)`. All ranks then have the model of rank 0, and its
    random states on the CPU.

    Example:
        ```python
        def loss_of(batch):
            inputs, targets = batch
            return cross_entropy(model(inputs.to(device)), targets.to(device))


        step = pushreduce.DividedStep(model, optimizer)
        for batch in loader:
            optimizer.zero_grad()
            loss = step.backward(batch, loss_of)
            optimizer.step()
        ```

    Args:
        model: The module with all trained parameters, including any of the loss. Do not wrap it in DDP.
        optimizer: A plain torch optimizer, or a list of them. For a forecast, pass
            `DistributedOptimizer(optimizer, model, "forecast")`, and evaluate inside its `consensus()`.
        compression: The format in which a plain optimizer's gradients travel between hosts. "auto" takes as many bits
            as the link has time for, and "none" is exact. Other values are those of `--compression`, such as "4bit".
        communicator: The ranks that train together. By default, they are all that the launcher has started.

    Raises:
        ValueError: On all ranks, if their models differ in shape, or if the model is sharded or wrapped in DDP.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        *,
        compression: str = "auto",
        communicator: Communicator | None = None,
    ) -> None:
        if not isinstance(model, nn.Module):
            raise UsageError(
                f"DividedStep() takes the model first, but got a {type(model).__name__}: swap them"
            )
        self._model = model
        self._synchroniser = _synchroniser_for(model, optimizer, compression, communicator)
        self._passes: DividedPasses | None = None
        """This rank's share of the steps, or None if it is the only rank."""
        self._policies: dict[object, SplitPolicy] = {}
        """What the checks have shown about each loss function, by its code."""
        self._with_metrics: set[object] = set()
        """The code of those loss functions that return a dictionary."""
        self._has_failed = False
        """Whether this rank's last step has raised an error, which the script may have caught."""
        self._epochs = Epochs(model, self._synchroniser)
        if self._synchroniser is not None and (ranks := self._synchroniser.communicator).size > 1:
            divider = DividedMicroBatches(combiner_of(self._synchroniser), batch_size=1)
            self._passes = DividedPasses(divider, owners=[])
            if ranks.is_real:  # Simulated ranks share the generators of their process.
                _share_generators(ranks, divider.combiner.device)
        self._seed = torch.initial_seed()

    def backward(
        self, batch: Any, loss_of: Callable[[Any], Loss], *, scaler: torch.amp.GradScaler | None = None
    ) -> Any:
        """Adds the gradient of a batch to `.grad`, like `loss_of(batch).backward()`. All ranks must call it.

        Args:
            batch: A tensor, or any nesting of tuples, lists and dictionaries, with a row for each sample. Leave it on
                the CPU, so that only this rank's rows reach the GPU. All ranks need the same batches. If later
                ones differ, they get those of rank 0.
            loss_of: Returns the loss of some rows of the batch. A rank may call it several times or not at all, so it
                must do nothing else. For metrics, it may return a dictionary of tensors, with the loss under "loss".
            scaler: The `GradScaler` that scales the loss before the backward pass.

        Returns:
            What `loss_of` would return for the whole batch, without its graph. It is the same on all ranks.
        """
        return self.accumulate([batch], loss_of, scaler=scaler)

    def accumulate(
        self,
        micro_batches: Iterable[Any],
        loss_of: Callable[[Any], Loss],
        *,
        scaler: torch.amp.GradScaler | None = None,
    ) -> Any:
        """Works like `backward` for each of the micro-batches, but sends their gradients only once.

        Returns:
            The sum of the micro-batches' results.
        """
        if not (batches := list(micro_batches)):
            raise UsageError("accumulate() got no micro-batches: pass at least one")
        if self._synchroniser is not None and self._synchroniser.is_closed:
            raise UsageError("this step has been closed: make another DividedStep")
        run = partial(self._run_pass, loss_of, scaler)
        if self._passes is None:
            self._epochs.count_backward()
            return _summed([run(batch) for batch in batches])
        if self._has_failed:  # Unless all ranks have left that step, this raises an error on all.
            self._passes.divider.coordinator.barrier("the step after an error in the loss function")
            self._has_failed = False
        earlier = self._take_gradients()
        self._epochs.count_backward()
        if scaler is not None:  # Its first call creates the scale, which a rank without rows needs too.
            scaler.scale(torch.zeros((), device=self._passes.divider.combiner.device))
        try:
            return self._compute(self._passes, batches, loss_of, run)
        except BaseException:
            self._has_failed = True
            # Each rank has only what its own passes have left.
            self._model.zero_grad()
            self._passes.logged.discard(self._epochs.num_backward_calls)
            raise
        finally:
            with torch.no_grad():
                for parameter, gradient in earlier.items():
                    parameter.grad = gradient if parameter.grad is None else gradient.add_(parameter.grad)

    def epochs(
        self, loader: Iterable[Any], count: int, *, keep: Sequence[object] = ()
    ) -> Iterator[tuple[int, Iterator[Any]]]:
        """Yields the number and the batches of each epoch, in a way that survives the loss of a host.

        Under `pushreduce run`, the remaining hosts start the script again after such a loss. This call then restores
        the model, the optimizer and the random states, and continues with the next batch. Elsewhere it only iterates.

        Example:
            ```python
            for epoch, batches in step.epochs(loader, 10, keep=[scheduler]):
                for batch in batches:
                    ...
            ```

        Args:
            loader: The training loader, which is iterated once per epoch.
            count: The number of epochs.
            keep: All else that training changes, such as a scheduler, a `GradScaler` or an average of the weights. Each
                has `state_dict` and `load_state_dict`, or is a dictionary of plain values, which is updated in place.
        """
        return self._epochs.iterate(loader, count, keep)

    def close(self) -> None:
        """Releases the step's memory and its hooks on the model. All ranks must call it.

        You need it only if the process goes on to train other models. A `DistributedOptimizer` has its own `close`.
        """
        if isinstance(self._synchroniser, MeanGradient):
            self._synchroniser.close()

    def state_dict(self) -> dict[str, Any]:
        """Returns what rounding has left of this rank's gradients. Only an exact resumption needs it."""
        mean = self._synchroniser
        return with_format(mean.state_dict() if isinstance(mean, MeanGradient) else {"rests": {}})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restores what `state_dict` has returned on this rank."""
        check_format(state, "the state of the divided step")
        if isinstance(self._synchroniser, MeanGradient):
            self._synchroniser.load_state_dict(state)

    def _take_gradients(self) -> dict[nn.Parameter, torch.Tensor]:
        """Removes and returns the gradients of earlier calls, which all ranks have, and which must not travel again."""
        earlier = {each: each.grad for each in self._model.parameters() if each.grad is not None}
        is_named = not isinstance(self._synchroniser, MeanGradient)
        if is_named and self._epochs.has_unused_gradients and any(each.any() for each in earlier.values()):
            raise UsageError(
                "under a DistributedOptimizer, a step can have only one call of backward(): pass all its "
                f"micro-batches to {_HOW_TO_ACCUMULATE}, and call optimizer.zero_grad() before it"
            )
        for parameter in earlier:
            parameter.grad = None
        return earlier

    def _compute(
        self,
        passes: DividedPasses,
        batches: list[Any],
        loss_of: Callable[[Any], Loss],
        run: Callable[[Any], Loss],
    ) -> Loss:
        """Takes a divided step up to the whole gradient, and returns its loss."""
        divider = passes.divider
        if not divider.same_batches.num_draws:
            divider.same_batches.require_same_samples(batches)
        # Ranks that work alone send no checksum with their gradients, so they compare every batch at once.
        is_due = not divider.combiner.compares_batches or divider.combiner.works_alone
        batches = divider.same_batches.of_rank_0(batches, is_due=is_due)
        code = _code_of(loss_of)
        is_new_function = code not in self._policies
        if is_new_function:  # What a check has shown about one function says nothing about another.
            divider.count_rows(len(batches))
            self._policies[code] = SplitPolicy(
                divider, Layout(), known=None, owners=[], accumulation_option=_HOW_TO_ACCUMULATE
            )
        passes.policy = policy = self._policies[code]
        number = self._epochs.num_backward_calls
        review = partial(
            policy.review,
            run=lambda _, rows: _by_name(self._run_pass(loss_of, None, rows)),
            global_step=number,
            begins_epoch=False,
            is_last=False,
        )
        review(batches)
        loss = self._run_slices(passes, batches, run)
        # If the checksums beside the gradients show that the ranks' batches differ, the step is computed again.
        if (of_rank_0 := passes.take_back(batches)) is not None:
            batches = of_rank_0
            loss = self._run_slices(passes, batches, run)
        if passes.take_back_for_check():
            review(batches)
            loss = self._run_slices(passes, batches, run)
        # Metrics cost a collective call. A rank without rows learns from the first whether the function has any.
        if not (is_new_function or code in self._with_metrics):
            return loss
        if not (merged := list(passes.logged.merge().values())):
            return loss
        self._with_metrics.add(code)
        by_name = _by_name(_summed(merged))
        return {name: torch.as_tensor(value, device=loss.device) for name, value in by_name.items()} | {
            _LOSS: loss
        }

    def _run_slices(
        self, passes: DividedPasses, batches: list[Any], run: Callable[[Any], Loss]
    ) -> torch.Tensor:
        """Runs this rank's passes, combines the ranks' gradients, and returns the loss of all their passes."""
        divider = passes.divider
        device = divider.combiner.device
        number = self._epochs.num_backward_calls
        is_repeated = divider.is_repeated_everywhere
        # With this factor, the mean of the ranks' sums is the step's loss. If every rank computes the whole step, only
        # rank 0's loss counts.
        factor = 0 if is_repeated and divider.ranks.rank > 0 else divider.ranks.size
        own = torch.zeros(1, device=device)
        with passes.accumulating(batches, number, may_edit_before_update=True) as row_slices:
            for row_slice in row_slices:
                generators = nullcontext() if is_repeated else with_own_generators(device, number, row_slice)
                with generators, passes.computing(row_slice, self._seed, number) as logged:
                    result = run(row_slice.inputs())
                    if isinstance(result, Mapping):
                        logged.update(result)
                reduction = row_slice.split and row_slice.split.values.get(_LOSS)
                # A mean over nothing, such as a slice without labels, has the weight 0 and is not finite.
                if weight := factor * (row_slice.weight_in(reduction) if reduction else row_slice.weight):
                    own += weight * _by_name(result)[_LOSS].to(device)
            receive = divider.combiner.mean_async(own)
        # Leaving the context has combined the gradients, beside which the loss has travelled.
        return receive()[0]

    def _run_pass(
        self, loss_of: Callable[[Any], Loss], scaler: torch.amp.GradScaler | None, rows: Any
    ) -> Loss:
        """Runs the forward and the backward pass of some rows, and returns their result without its graph."""
        result = loss_of(rows)
        loss = _loss_in(result)
        if self._passes is not None:
            self._passes.note_loss(loss)
        (loss if scaler is None else scaler.scale(loss)).backward()
        if isinstance(result, Mapping):
            return {name: torch.as_tensor(value).detach() for name, value in result.items()}
        return loss.detach()


def _synchroniser_for(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    compression: str,
    communicator: Communicator | None,
) -> Synchroniser | None:
    """Returns what keeps the ranks' models together, after connecting them. Without a launcher, it returns None."""
    if isinstance(optimizer, DistributedOptimizer):
        if compression != "auto":
            raise UsageError(
                "a DistributedOptimizer has its own settings: give the compression to it instead"
            )
        return optimizer
    chosen = compression_named(compression)
    if communicator is None:
        has_group = torch.distributed.is_available() and torch.distributed.is_initialized()
        has_launcher = launch.has_agent() or launch.this_launch().num_ranks > 1 or has_group
        if not (has_launcher or process.is_initialised()):
            return None
        if not process.is_initialised():
            # Libraries such as torchmetrics would add up the equal values of all ranks in a process group.
            process.init(process_group=False)
        communicator = process.own_communicator()
    plain: Any = build_on_all(
        communicator, lambda: CombinedOptimizer(optimizer) if isinstance(optimizer, Sequence) else optimizer
    )
    return MeanGradient(model, plain, communicator, chosen)


def _share_generators(ranks: Communicator, device: torch.device) -> None:
    """Gives all ranks the random states of rank 0, so that their loaders shuffle alike. It is collective."""
    generators = Generators()
    own = generators.state(), torch.cuda.get_rng_state(device).tolist() if device.type == "cuda" else None
    of_cpu, of_gpu = ranks.allgather(own if ranks.rank == 0 else None)[0]
    generators.set_state(of_cpu)
    if of_gpu is not None and device.type == "cuda":
        torch.cuda.set_rng_state(torch.tensor(of_gpu, dtype=torch.uint8, device="cpu"), device)


def _loss_in(result: Loss) -> torch.Tensor:
    """Returns the loss in what a loss function has returned, and raises UsageError if it is not one number."""
    loss = result.get(_LOSS) if isinstance(result, Mapping) else result
    if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
        found = (
            f"a tensor of shape {list(loss.shape)}" if isinstance(loss, torch.Tensor) else repr(type(result))
        )
        raise UsageError(
            f"the loss function has returned {found}: return a tensor with one number, or a dictionary that has "
            'one as "loss"'
        )
    return loss


def _code_of(function: Any) -> object:
    """Returns what identifies a loss function, even if the loop defines it anew in every step."""
    if isinstance(function, partial):
        return _code_of(function.func)
    function = inspect.unwrap(function)  # This removes `torch.compile` and other decorators.
    return getattr(function, "__code__", type(function))


def _by_name(result: Loss) -> Mapping[str, torch.Tensor]:
    return result if isinstance(result, Mapping) else {_LOSS: result}


def _summed(results: Sequence[Any]) -> Loss:
    """Returns the sum of several micro-batches' results, entry by entry if they are dictionaries."""
    if not isinstance(results[0], Mapping):
        return reduce(add, results)
    names = dict.fromkeys(name for result in results for name in result)
    return {name: reduce(add, (result[name] for result in results if name in result)) for name in names}
