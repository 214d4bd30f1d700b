"""`DividedPasses` on simulated ranks, against one machine."""

from contextlib import nullcontext

import pytest
import torch
from divided_training import DividedTraining
from torch import nn

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.gradients import mean_gradient
from pushreduce.gradients.passes import DividedPasses
from pushreduce.gradients.splitting import equivalence_check
from pushreduce.gradients.splitting.policy import SplitPolicy
from pushreduce.gradients.splitting.rows import Layout
from pushreduce.gradients.splitting.split import MEAN_OVER_ROWS, Split

BATCH = torch.arange(24.0).view(6, 4).sin()


@pytest.fixture(autouse=True)
def _without_changes_to_torch(monkeypatch):
    """Keeps the check from replacing torch's functions, which simulated ranks would restore in the wrong order."""
    monkeypatch.setattr(equivalence_check, "_without_noise", nullcontext)


def new_model():
    model = nn.Linear(4, 1)
    nn.init.ones_(model.weight)
    nn.init.ones_(model.bias).requires_grad_(False)
    return model


@pytest.mark.parametrize("is_in_pass", [False, True])
@pytest.mark.parametrize("first_step", [5, 6], ids=["with a check", "without"])
def test_weights_that_were_just_unfrozen_get_their_whole_gradient(first_step, is_in_pass):
    def run(model, rows, number):
        model.bias.requires_grad_(number >= first_step)
        model(rows).square().mean().backward()
        return {}

    def body(communicator):
        model = new_model()
        plain = torch.optim.SGD(model.parameters(), 0.1)
        training = DividedTraining(model, plain, communicator, 1)
        step = DividedPasses(training.divider, [])
        step.policy = SplitPolicy(step.divider, Layout(), None, [], "accumulation")
        for number in range(1, 8):
            if not is_in_pass:
                model.bias.requires_grad_(number >= first_step)
            step.policy.review(
                [BATCH],
                lambda _, rows, number=number: run(model, rows, number),
                global_step=number,
                begins_epoch=False,
                is_last=False,
            )
            with step.accumulating([BATCH], number) as row_slices:
                for row_slice in row_slices:
                    assert len(row_slice.rows) == 3 or number != first_step
                    with step.computing(row_slice):
                        run(model, row_slice.inputs(), number)
            training.update()
        training.end()
        return model.state_dict()

    alone = new_model()
    plain = torch.optim.SGD(alone.parameters(), 0.1)
    for number in range(1, 8):
        run(alone, BATCH, number)
        plain.step()
        plain.zero_grad()
    for weights in SimulatedCluster(2).run(body):
        torch.testing.assert_close(weights, alone.state_dict())


def train_divided(communicator, model, micro_batches_by_step, run, known=None):
    """Trains as an unchanged trainer does, and returns the number of rows in each of this rank's passes."""
    plain = torch.optim.SGD(model.parameters(), 0.1)
    training = DividedTraining(model, plain, communicator, len(micro_batches_by_step[-1]))
    step = DividedPasses(training.divider, [])
    step.policy = SplitPolicy(step.divider, Layout(), known, [], "accumulation")
    sizes = []
    for number, micro_batches in enumerate(micro_batches_by_step, 1):
        step.policy.review(
            micro_batches,
            lambda _, rows: run(rows, step) or {},
            global_step=number,
            begins_epoch=False,
            is_last=False,
        )
        with step.accumulating(micro_batches, number) as row_slices:
            for row_slice in row_slices:
                sizes.append(len(row_slice.inputs()))
                with step.computing(row_slice):
                    run(row_slice.inputs(), step)
        training.update()
    training.end()
    return sizes


@pytest.mark.parametrize("accumulation", [1, 2], ids=["repeated everywhere", "divided"])
def test_sync_batchnorm_gets_one_pass_on_each_rank_from_a_single_micro_batch(accumulation, capsys):
    # Lightning's first divided step lacks its first micro-batch.
    steps = [[BATCH], [BATCH] * accumulation, [BATCH] * accumulation]

    def body(communicator):
        model = nn.Sequential(nn.SyncBatchNorm(4), new_model())
        return train_divided(
            communicator, model, steps, lambda rows, _: model(rows).square().mean().backward()
        )

    assert SimulatedCluster(2).run(body) == [[6, 6, 6]] * 2
    assert ("which changes the trained weights" in capsys.readouterr().err) == (accumulation == 2)


def test_each_rank_gets_one_copy_of_a_left_over_micro_batch_whatever_the_sizes():
    micro_batches = [torch.arange(4.0 * num_rows).view(-1, 4).sin() for num_rows in (4, 16, 10)]

    def body(communicator):
        model = nn.Sequential(nn.SyncBatchNorm(4), new_model())
        return train_divided(
            communicator, model, [micro_batches], lambda rows, _: model(rows).square().mean().backward()
        )

    assert SimulatedCluster(2).run(body) == [[4, 10], [16, 10]]


def test_a_loss_with_a_collective_call_is_still_split():
    def body(communicator):
        model = new_model()

        def run(rows, step):
            step.divider.coordinator.barrier("a logged mean")
            model(rows).square().mean().backward()

        return train_divided(communicator, model, [[BATCH]] * 3, run)

    assert SimulatedCluster(2).run(body) == [[3, 3, 3]] * 2


@pytest.mark.parametrize("hooked_ranks", [(0, 1), (1,)], ids=["on all ranks", "on one"])
def test_a_gradient_hook_keeps_the_micro_batches_of_a_known_loss_whole(hooked_ranks, capsys):
    def body(communicator):
        model = new_model()
        if communicator.rank in hooked_ranks:
            model.weight.register_hook(lambda gradient: gradient.clamp(-0.1, 0.1))
        known = Split(Layout(), MEAN_OVER_ROWS, {})
        return train_divided(
            communicator, model, [[BATCH]] * 3, lambda rows, _: model(rows).square().mean().backward(), known
        )

    first, second = SimulatedCluster(2).run(body)
    assert first == second == [6, 6, 6]
    assert "weight has a gradient hook" in capsys.readouterr().err


def test_a_gradient_hook_that_comes_between_comparisons_is_named(capsys):
    def body(communicator):
        model = new_model()
        passes = []

        def run(rows, _):
            model(rows).square().mean().backward()
            passes.append(rows)
            if len(passes) == 2:
                model.weight.register_hook(torch.sign)

        train_divided(communicator, model, [[BATCH]] * 3, run, Split(Layout(), MEAN_OVER_ROWS, {}))

    SimulatedCluster(2).run(body)
    assert "the gradient hook of weight sees parts of micro-batches" in capsys.readouterr().err


@pytest.mark.parametrize(("micro_batches_per_epoch", "num_warnings"), [(2, 1), (4, 0), (float("inf"), 0)])
def test_short_epochs_get_one_warning_of_their_repeated_first_pass(
    micro_batches_per_epoch, num_warnings, capsys
):
    def body(communicator):
        model = new_model()

        def run(rows, step):
            step.divider.note_repeated_first_pass(micro_batches_per_epoch)
            model(rows).square().mean().backward()

        train_divided(communicator, model, [[BATCH]] * 2, run)

    SimulatedCluster(2).run(body)
    assert capsys.readouterr().err.count("use longer epochs") == num_warnings


@pytest.mark.parametrize("algorithm", ["allreduce", "localsgd"])
def test_a_pass_that_all_ranks_have_run_counts_once_although_one_is_then_idle(algorithm):
    def body(communicator):
        model = new_model()
        plain = torch.optim.SGD(model.parameters(), 0.1)
        training = DividedTraining(model, plain, communicator, 2, algorithm)
        step = DividedPasses(training.divider, [])
        with step.divider.combiner.accumulating():
            model(BATCH[:3]).sum().backward()
        with step.accumulating([BATCH[3:]], 1) as row_slices:
            model.weight.grad *= step.divider.own_share
            for row_slice in row_slices:
                model(row_slice.inputs()).sum().backward()
        weighted_gradient = step.divider.own_share * model.weight.grad
        training.update()
        training.end()
        return weighted_gradient

    torch.testing.assert_close(sum(SimulatedCluster(2).run(body)), BATCH.sum(0, keepdim=True))


def test_a_failed_check_also_blames_a_hook(capsys):
    def body(communicator):
        model = new_model()

        def run(rows, _):
            model(rows).square().mean().backward()
            model.weight.grad.clamp_(-0.01, 0.01)

        train_divided(communicator, model, [[BATCH]], run)

    SimulatedCluster(2).run(body)
    assert "or a hook edits gradients" in capsys.readouterr().err


def layers():
    """Returns a model whose gradients make three buckets."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(width, 64, dtype=torch.float64) for width in (4, 64, 64, 64, 64, 64)))


def train_in_slices(communicator, micro_batches, *, edit=lambda _: None, **hooks):
    """Returns each step's gradient before the update, and for each pass whether it has sent a bucket before its end."""
    model = layers()
    plain = torch.optim.SGD(model.parameters(), 0.1)
    training = DividedTraining(model, plain, communicator, len(micro_batches))
    step = DividedPasses(training.divider, [])
    step.policy = SplitPolicy(step.divider, Layout(), Split(Layout(), MEAN_OVER_ROWS, {}), [], "accumulation")
    stats = training.synchroniser.stats
    gradients, have_sent = [], []
    for number in (1, 2):
        step.policy.review(micro_batches, None, global_step=number, begins_epoch=False, is_last=False)
        before = stats.messages
        with step.accumulating(micro_batches, number, **hooks) as row_slices:
            for row_slice in row_slices:
                with step.computing(row_slice):
                    hidden = model[0](row_slice.inputs())
                    hidden.register_hook(lambda _, before=before: have_sent.append(stats.messages > before))
                    model[1:](hidden).square().mean().backward()
                    edit(model)
        gradients.append([parameter.grad.clone() for parameter in model.parameters()])
        training.update()
    training.end()
    return gradients, have_sent


def gradients_of_one_machine(micro_batches, edit=lambda _: None):
    model = layers()
    plain = torch.optim.SGD(model.parameters(), 0.1)
    gradients = []
    for _ in range(2):
        for rows in micro_batches:
            model(rows).square().mean().backward()
        edit(model)
        gradients.append([parameter.grad.clone() for parameter in model.parameters()])
        plain.step()
        plain.zero_grad()
    return gradients


@pytest.mark.parametrize(
    ("sizes", "passes_by_rank"),
    [([5], [1, 1]), ([6, 4, 5], [2, 2]), ([1, 1], [1, 1, 0])],
    ids=["unequal slices", "several passes", "an idle rank"],
)
def test_the_last_pass_sends_the_buckets_of_one_machines_gradient(sizes, passes_by_rank):
    micro_batches = [BATCH[:size].double() + size for size in sizes]
    results = SimulatedCluster(len(passes_by_rank)).run(lambda ranks: train_in_slices(ranks, micro_batches))
    for (gradients, have_sent), num_passes in zip(results, passes_by_rank, strict=True):
        torch.testing.assert_close(gradients, gradients_of_one_machine(micro_batches), rtol=0, atol=1e-12)
        assert have_sent[:num_passes] == [number == num_passes for number in range(1, num_passes + 1)]


@pytest.mark.parametrize("is_announced", [False, True])
def test_an_edit_after_the_last_backward_pass_reaches_the_other_ranks(is_announced):
    def edit(model):
        gradient = model[-1].weight.grad
        (gradient.data if is_announced else gradient)[-1].zero_()

    micro_batches = [BATCH.double()]
    results = SimulatedCluster(2).run(
        lambda ranks: train_in_slices(ranks, micro_batches, edit=edit, may_edit_after_pass=is_announced)
    )
    for gradients, _ in results:
        torch.testing.assert_close(
            gradients, gradients_of_one_machine(micro_batches, edit), rtol=0, atol=1e-12
        )


@pytest.mark.parametrize("may_edit", [False, True])
def test_a_step_waits_for_one_exchange_of_reports_even_if_the_script_may_edit_the_mean(may_edit, monkeypatch):
    reports = []
    create = mean_gradient.ReportExchange
    monkeypatch.setattr(
        mean_gradient, "ReportExchange", lambda *given: reports.append(given[2]) or create(*given)
    )
    SimulatedCluster(2).run(
        lambda ranks: train_in_slices(ranks, [BATCH.double()], may_edit_before_update=may_edit)
    )
    num_ranks = num_steps = 2
    assert len(reports) == num_ranks * num_steps
