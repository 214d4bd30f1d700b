"""Every way to resume gives the result of `load_state_dict` on the `DistributedOptimizer`, or says what is lost."""

from __future__ import annotations

import copy

import pytest
import torch
import torch.distributed.checkpoint as dcp
from choices_of_auto import CHOICES
from resumed_runs import ISOLOCO, LASGD, PIPESGD, Run, adam, every_candidate
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict

from pushreduce.algorithms.auto.candidates import ALL_REDUCE, Candidate
from pushreduce.algorithms.auto.choice import Choice
from pushreduce.algorithms.components.combined_optimizer import CombinedOptimizer
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.choice.timed_choice import TimedChoice
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.optimizer.resuming import distributed_checkpoint, plain_optimizer

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is", "error:.*(restored|called directly)")
AUTO = Candidate("auto", {})


@pytest.fixture(autouse=True)
def _patched_as_by_init():
    plain_optimizer.install()
    distributed_checkpoint.install()


def two_optimizers(model):
    return [adam(model[0]), torch.optim.SGD(model[2].parameters(), 0.1, momentum=0.9)]


def entries(run, options):
    """Returns what to pass to torch.distributed.checkpoint. Without options, these are the objects themselves."""
    if options is None:
        return {"model": run.model, "optimizer": run.optimizer}
    model, optimizer = get_state_dict(run.model, run.optimizer, options=StateDictOptions(**options))
    return {"model_state_dict": model, "optim_state_dict": optimizer}


def read(run, directory, options):
    dcp.load(state := entries(run, options), checkpoint_id=directory, no_dist=True)
    if options is not None:
        set_state_dict(run.model, run.optimizer, **state, options=StateDictOptions(**options))
    return run


def write(candidate, directory=None, options=None, make=adam):
    """Trains on two ranks, and returns rank 0's file. It also writes a distributed checkpoint to `directory`."""

    def body(communicator):
        run = Run(communicator, candidate, make).wrap().train()
        with run.optimizer.consensus():
            if directory and communicator.rank == 0:
                dcp.save(entries(run, options), checkpoint_id=directory, no_dist=True)
            return run.save()

    return SimulatedCluster(2).run(body)[0]


@pytest.mark.slow
@every_candidate(ISOLOCO, PIPESGD)
def test_all_ways_to_resume_agree_on_another_number_of_ranks(candidate, tmp_path):
    saved = write(candidate, tmp_path, {})

    def body(communicator):
        runs = [Run(communicator, candidate) for _ in range(5)]
        expected = runs[0].wrap().load(saved).train().end()
        assert read(runs[1].wrap(), tmp_path, {}).train().end() == expected
        assert read(runs[2], tmp_path, {}).wrap().train().end() == expected
        assert runs[3].wrap().load(saved, runs[3].plain).train().end() == expected
        if communicator.rank == 0:
            runs[4].load(saved)
        assert runs[4].wrap().train().end() == expected

    SimulatedCluster(3).run(body)


@pytest.mark.slow
@pytest.mark.parametrize("make", [pytest.param(adam, marks=pytest.mark.slow), two_optimizers])
@pytest.mark.parametrize(
    "options", [None, {"flatten_optimizer_state_dict": True}, {"full_state_dict": True, "cpu_offload": True}]
)
def test_forms_of_a_distributed_checkpoint(options, make, tmp_path):
    saved = write(ISOLOCO, tmp_path, options, make)

    def body(communicator):
        expected = Run(communicator, ISOLOCO, make).wrap().load(saved).train().end()
        assert read(Run(communicator, ISOLOCO, make).wrap(), tmp_path, options).train().end() == expected

    SimulatedCluster(2).run(body)


@every_candidate(LASGD)
def test_each_ranks_own_state_resumes_exactly(candidate, tmp_path):
    def body(communicator):
        run, directory = Run(communicator, candidate).wrap().train(), tmp_path / str(communicator.rank)
        run.optimizer.finish()
        saved = run.save(run.plain)
        dcp.save(entries(run, None), checkpoint_id=directory, no_dist=True)
        expected = run.train().end()
        assert Run(communicator, candidate).load(saved).wrap().train().end() == expected
        assert read(Run(communicator, candidate).wrap(), directory, None).train().end() == expected

    SimulatedCluster(2).run(body)


@pytest.mark.slow_except("chosen1")
@pytest.mark.parametrize("chosen", [ISOLOCO, ALL_REDUCE])
def test_auto_returns_to_a_stored_choice(chosen, tmp_path, monkeypatch):
    monkeypatch.setattr(TimedChoice, "_choose", lambda _: Choice(chosen, ""))
    saved = write(Candidate("streaming", {}), tmp_path, {})

    def body(communicator):
        expected = Run(communicator, chosen).wrap().load(saved).train().end()
        assert read(Run(communicator, AUTO).wrap(), tmp_path, {}).train().end() == expected
        run = Run(communicator, AUTO)
        assert (run if communicator.rank else run.load(saved)).wrap().train().end() == expected

    SimulatedCluster(2).run(body)


def test_optimizers_that_are_loaded_and_then_wrapped_one_by_one():
    def body(communicator):
        def start(states):
            run = Run(communicator, None, two_optimizers)
            for each, state in zip(run.plain, states, strict=False):
                each.load_state_dict(state)
            settings = {"outer": "nesterov", "local_steps": 2, "communicator": communicator}
            wrapped = [DistributedOptimizer(each, run.model, "localsgd", **settings) for each in run.plain]
            run.optimizer = CombinedOptimizer(wrapped)
            run.train(0 if states else 4)
            with wrapped[0].consensus():
                return [copy.deepcopy(each.state_dict()) for each in wrapped]

        for before, after in zip(saved := start([]), start(saved), strict=True):
            assert before["pushreduce"]["common"]["nesterov_momentum"].any()
            torch.testing.assert_close(after["pushreduce"]["common"], before["pushreduce"]["common"])

    SimulatedCluster(2).run(body)


def test_a_distributed_checkpoint_does_not_mix_the_ranks_tensors():
    def body(communicator):
        run, planner = Run(communicator, LASGD).wrap().train(1), dcp.DefaultSavePlanner()
        planner.set_up_planner(entries(run, {}))
        run.end()
        return planner, planner.create_local_plan()

    planners, plans = zip(*SimulatedCluster(2).run(body), strict=True)
    assert not planners[0].create_global_plan(list(plans))[0][1].items


@pytest.mark.slow_except("outdated")
@pytest.mark.parametrize("cause", ["before init", "outdated", "plain run", "other outer", "other parameters"])
def test_a_lost_momentum_is_reported(cause, tmp_path):
    def body(communicator):
        first = Run(communicator, ISOLOCO).wrap().train()
        first.end()
        saved = first.save()
        run = Run(communicator, CHOICES["slow adam"][0] if cause == "other outer" else ISOLOCO)
        if cause == "before init":
            with plain_optimizer.without_parts():
                run.load(saved)
        elif cause == "outdated":
            run.load(saved).train(1)
        elif cause == "other outer":
            run.load(communicator.allgather(saved)[0])
        elif cause == "other parameters":
            run.load(saved).model[2].bias.requires_grad_(False)
            run.model = torch.nn.Sequential(run.model)  # Momentum follows the names.
        run.wrap()
        if cause == "plain run":
            directory = tmp_path / str(communicator.rank)
            dcp.save(entries(Run(communicator, None).train(), {}), checkpoint_id=directory, no_dist=True)
            read(run, directory, {})
        assert all(each["step"] >= 6 for each in run.plain.state.values())
        run.train(1).end()

    with pytest.warns(UserWarning, match="outer momentum.*restored"):
        SimulatedCluster(2).run(body)


def test_a_lost_momentum_is_reported_for_an_optimizer_without_state():
    def start(communicator):
        return Run(
            communicator, ISOLOCO, lambda model: torch.optim.SGD([{"lr": 0.1, "params": model.parameters()}])
        )

    def without_loss(communicator):
        run = start(communicator)
        run.plain.load_state_dict(run.plain.state_dict())  # Accelerate does so to move it to a device.
        run.wrap().train().end()
        return start(communicator).wrap().train().end() and run.save()

    def before_init(communicator):
        with plain_optimizer.without_parts():
            run = start(communicator).load(saved)
        run.wrap().end()

    saved = SimulatedCluster(2).run(without_loss)[0]
    with pytest.warns(UserWarning, match="outer momentum.*restored"):
        SimulatedCluster(2).run(before_init)


@pytest.mark.parametrize("candidate", [PIPESGD, ALL_REDUCE])
def test_lost_residuals_are_reported_once(candidate, capfd):
    saved = write(candidate)
    SimulatedCluster(2).run(lambda communicator: Run(communicator, candidate).wrap().load(saved).end())
    assert "".join(capfd.readouterr()).count("without the ranks' residuals") == (candidate is PIPESGD)


def test_a_group_is_added_to_one_optimizer_of_a_list():
    combined = CombinedOptimizer(Run(None, None, two_optimizers).plain)
    added = torch.ones(2, requires_grad=True)
    with pytest.raises(UsageError, match="call it on that optimizer"):
        combined.add_param_group({"params": [added]})
    CombinedOptimizer(combined.optimizers[:1]).add_param_group({"params": [added]})
    added.sum().backward()
    combined.step()
    assert [each["step"] for each in combined.state.values()] == [1]
