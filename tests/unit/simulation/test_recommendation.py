"""Tests the advice of commit 0a30a58, and how accuracy evidence carries over to other numbers of workers."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pushreduce.communication.simulated.cluster.timeline import Variant
from pushreduce.simulation.accuracy import Accuracies, Measurement
from pushreduce.simulation.planning import Interval, Prediction, variants
from pushreduce.simulation.recommendation import choose, recommend

BY_KEY = {"".join(filter(str.isalnum, variant.name)): variant for variant in variants()}
"""The variants, keyed by the letters and digits of their names."""


def measured(variant: str, points: float, half_width: float = 0.1, num_workers: int = 32) -> Measurement:
    return Measurement(BY_KEY[variant].options, num_workers, False, points, half_width, 5, "an_experiment")


def all_kept_but(*lost: str) -> Accuracies:
    """Returns measurements with 32 workers in which only the variants `lost` lose accuracy."""
    return Accuracies(
        measured=[measured(key, -2.0 if key in lost else 0.0) for key in BY_KEY if BY_KEY[key].options]
    )


def predicted(num_ranks: int = 8, **speed_ups: float) -> list[Prediction]:
    """Returns one prediction for each given variant."""
    return [
        Prediction(
            variant,
            num_ranks,
            num_workers=num_ranks,
            num_draws=5,
            iteration_seconds=Interval(0.3 / speed_ups[key], 0.2, 0.4),
            exposed_seconds=Interval(0.3 / speed_ups[key] - 0.1, 0.0, 0.3),
            speed_up=Interval(speed_ups[key], speed_ups[key] - 0.1, speed_ups[key] + 0.1),
            local_steps=1.0,
        )
        for key, variant in BY_KEY.items()
        if key in speed_ups
    ]


@pytest.mark.parametrize(
    ("speed_ups", "choice"),
    [
        ({"SGDAR": 1.0, "LASGD1": 1.04, "OSGP1": 1.05}, "SGD-AR"),
        ({"SGDARnooverlap": 1.2, "SGDAR": 1.0, "LASGD1": 0.9}, "SGD-AR"),
        ({"SGDAR": 1.0, "LASGD1": 1.5, "OSGP1": 1.57, "LASGDinf": 1.57}, "LASGD(1)"),
        ({"SGDAR": 1.0, "LASGD1": 1.5, "OSGP1": 1.6, "LASGDinf": 1.64}, "OSGP(1)"),
        ({"SGDAR": 1.0, "PowerSGD4feedback": 1.5, "LASGD1": 1.55}, "PowerSGD(4), feedback"),
        ({"SGDAR": 1.0, "CO28": 1.5, "LASGD1": 1.2}, "LASGD(1)"),
    ],
)
def test_the_least_demanding_of_the_fastest_accurate_variants_is_chosen(
    speed_ups: dict[str, float], choice: str
) -> None:
    assert choose(predicted(**speed_ups), all_kept_but("CO28")).variant.name == choice


@pytest.mark.parametrize(("name", "is_recommended"), [("LASGD5", True), ("LASGDinf", False)])
def test_many_local_steps_disqualify_only_variants_that_never_wait(name: str, is_recommended: bool) -> None:
    baseline, rival = predicted(SGDAR=1.0, **{name: 1.5})
    rival = replace(rival, local_steps=8.0)
    assert choose([baseline, rival], all_kept_but()) is (rival if is_recommended else baseline)


def test_a_loss_within_the_tolerance_costs_extra_epochs() -> None:
    """Recovering a quarter of a point takes 1.41 times as many epochs."""
    accuracies = Accuracies(measured=[measured("LASGD1", -0.25), measured("OSGP1", 0.3)])
    assert choose(predicted(SGDAR=1.0, LASGD1=1.4), accuracies).variant.name == "SGD-AR"
    assert choose(predicted(SGDAR=1.0, LASGD1=1.6, OSGP1=1.3), accuracies).variant.name == "OSGP(1)"
    (advice,) = recommend(predicted(SGDAR=1.0, LASGD1=2.0, OSGP1=1.3), accuracies)
    assert "use --algorithm lasgd" in advice
    assert "recover 0.25 points on small image classifiers, it is 1.41 times as fast" in advice


@pytest.mark.parametrize("tolerance", [0.5, 1.0, 100.0])
def test_the_worse_of_two_experiments_is_charged_whatever_the_tolerance(tolerance: float) -> None:
    both = Accuracies(tolerance=tolerance, measured=[measured("LASGD1", 0.1), measured("LASGD1", -0.35)])
    assert choose(predicted(SGDAR=1.0, LASGD1=1.3), both).variant.name == "SGD-AR"
    assert choose(predicted(SGDAR=1.0, LASGD1=2.0), both).variant.name == "LASGD(1)"


@pytest.mark.parametrize(
    ("points", "half_width", "verdict"), [(-0.45, 0.3, "open"), (-0.8, 0.1, "lost"), (-0.45, 2.0, "kept")]
)
def test_verdict_and_extra_epochs_come_from_the_largest_proven_loss(
    points: float, half_width: float, verdict: str
) -> None:
    both = Accuracies(measured=[measured("LASGD1", 0.0), measured("LASGD1", points, half_width)])
    asked = BY_KEY["LASGD1"], 32
    assert both.verdict(*asked) == verdict
    assert both.evidence(*asked) == both.charged(*asked) == both.at(*asked)


def test_a_variant_that_lost_on_iid_data_is_not_suggested_for_non_iid_data() -> None:
    skewed = Accuracies(is_skewed=True, measured=[measured("LASGD5", -2.0)])
    (advice,) = recommend(predicted(32, SGDAR=1.0, LASGD5=1.5), skewed)
    assert "short trial run" not in advice


@given(
    points=st.lists(
        st.tuples(st.sampled_from([4, 8, 32, 128]), st.floats(-9, 1), st.floats(0, 2)), max_size=6
    ),
    tolerance=st.floats(0, 3),
)
def test_more_workers_never_help_and_a_loss_is_never_hidden(
    points: list[tuple[int, float, float]], tolerance: float
) -> None:
    variant: Variant = BY_KEY["LASGD1"]
    every = [measured("LASGD1", mean, half_width, size) for size, mean, half_width in points]
    accuracies = Accuracies(measured=every, tolerance=tolerance)
    order = [accuracies.verdict(variant, num_workers) for num_workers in (2, 4, 8, 16, 32, 64, 128, 256)]
    if "lost" in order:
        assert set(order[order.index("lost") :]) == {"lost"}
    if "kept" in order:
        assert order[0] == "kept"
    for each in every:
        if each.points + each.half_width < -tolerance:
            assert accuracies.verdict(variant, each.num_workers) == "lost"


def test_hosts_as_workers_share_the_evidence_of_single_ranks() -> None:
    (of_hosts,) = (each for each in variants() if each.name == "LASGD(1) of hosts")
    assert all_kept_but().verdict(of_hosts, 8) == "kept"
    assert all_kept_but("LASGD1").verdict(of_hosts, 32) == "lost"


def test_advice_states_its_reasons() -> None:
    nothing, much = {"SGDAR": 1.0, "LASGD1": 1.02}, {"SGDAR": 1.0, "LASGD1": 1.3, "CO28": 2.0}
    counts = {2: nothing, 4: nothing, 8: much, 32: much, 64: much}
    predictions = [each for num_ranks, gains in counts.items() for each in predicted(num_ranks, **gains)]
    none, some, unknown = recommend(predictions, all_kept_but("CO28"))
    assert none.startswith(
        "2 to 4 ranks: use PyTorch DDP or --algorithm allreduce, because no other algorithm"
    )
    assert some.startswith(
        "8 to 32 ranks: use --algorithm lasgd, which kept SGD-AR's accuracy on small image classifiers "
        "(top-1 +0.00 ± 0.10 points with 32 workers). With 32 ranks"
    )
    assert "1.30 (1.20 to 1.40) times as fast" in some
    assert "waits 130.8 of 230.8 ms per iteration where SGD-AR waits 200.0 of 300.0 ms" in some
    assert f"An even faster option is {BY_KEY['CO28'].options}, which is predicted to be 2.00 times" in some
    assert "top-1 -2.00 ± 0.10 points on small image classifiers with 32 workers" in some
    assert unknown.startswith("64 ranks: use PyTorch DDP or --algorithm allreduce, because the experiments")
    assert (
        "--algorithm lasgd, which is predicted to be 1.30 times as fast (it kept the accuracy on small image "
        "classifiers with 32 workers and was not measured with more)" in unknown
    )
    few_seeds = [measured("CO28", -2.0), measured("LASGD1", 0.0, half_width=1.0)]
    (advice,) = recommend(predicted(32, **much, OSGP1=1.5), Accuracies(measured=few_seeds))
    assert (
        "A short trial run may be worthwhile with --algorithm lasgd, which is predicted to be 1.30 times as fast "
        "(top-1 +0.00 ± 1.00 points"
    ) in advice
    (advice,) = recommend(predicted(32, SGDAR=1.0, CO28=2.0), all_kept_but("CO28"))
    assert (
        "every faster algorithm lost more accuracy on small image classifiers than its speed is worth."
        in advice
    )
    # This loss is within the tolerance, but it costs at least 1.3 times the epochs.
    too_costly = Accuracies(measured=[measured("LASGD1", -0.3)])
    (advice,) = recommend(predicted(32, SGDAR=1.0, LASGD1=1.1), too_costly)
    assert "short trial run" not in advice
    lost_then_slow = predicted(4, SGDAR=1.0, CO28=2.0) + predicted(8, SGDAR=1.0, CO28=0.5)
    assert [advice[:7] for advice in recommend(lost_then_slow, all_kept_but("CO28"))] == [
        "4 ranks",
        "8 ranks",
    ]
    (doubtful,) = recommend(predicted(8, SGDAR=1.0, LASGD1=1.1), all_kept_but())
    assert "The gain is uncertain, since it may be only 1.00 times as fast." in doubtful


LOSSES_OF_DAMPING = "lost quality in language-model fine-tuning and on LeNet-5"


@pytest.mark.parametrize("key", ["PipeSGD1damped", "PipeSGD1dampedrank8"])
def test_damped_pipesgd_is_never_named_without_its_known_losses(key: str) -> None:
    predictions = predicted(SGDAR=1.0, LASGD1=1.2, **{key: 1.5})
    (chosen,) = recommend(predictions, all_kept_but())
    first_sentence = chosen.split(". ")[0]
    assert first_sentence.startswith(f"8 ranks: use {BY_KEY[key].options}, ")
    assert "on small image classifiers" in first_sentence
    assert LOSSES_OF_DAMPING in first_sentence
    (even_faster,) = recommend(predictions, all_kept_but(key))
    (worth_a_trial,) = recommend(predictions, Accuracies(measured=[]))
    for advice in (even_faster, worth_a_trial):
        assert LOSSES_OF_DAMPING in advice.partition(BY_KEY[key].options)[2]


@pytest.mark.parametrize("key", ["PipeSGD1", "LASGD1"])
def test_other_variants_are_not_given_the_warning_about_damping(key: str) -> None:
    (advice,) = recommend(predicted(SGDAR=1.0, **{key: 1.5}), all_kept_but())
    assert advice.startswith(f"8 ranks: use {BY_KEY[key].options}, ")
    assert "LeNet-5" not in advice
