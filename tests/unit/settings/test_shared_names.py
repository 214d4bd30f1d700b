"""One name per idea: --staleness and the other shared names, as options, as keywords and in settings files."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from pushreduce import algorithms
from pushreduce.cli import train
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.keywords import settings_of
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.research.training.settings.command_line import build_parser, parse
from pushreduce.settings.file import to_yaml
from pushreduce.settings.section import SettingsError, option

# Each entry has an algorithm, a shared name, the field that it sets, a value and a different value.
HIDDEN = [
    ("adpsgd", "staleness", "exchange_steps", 2, 0),
    ("preduce", "staleness", "group_steps", 2, 0),
    ("localsgd", "staleness", "delay_steps", 2, 0),
    ("pipesgd", "staleness", "pipeline_steps", 2, 1),
    ("parameter-server", "staleness", "push_steps", 2, 0),
    ("pipesgd", "compression_rank", "sent_rank", 8, None),
    ("powersgd", "compression_rank", "matrix_rank", 8, 4),
    ("sgp", "allreduce_warmup_steps", "average_rounds", 5, 0),
    ("localsgd", "allreduce_warmup_steps", "averaged_steps", 5, 0),
    ("powersgd", "residual", "gradient_rest", "feedback", "late"),
]
ALIASES = [*HIDDEN, ("lasgd", "staleness", "tau_max", 2, 1), ("sgp", "staleness", "tau", 2, 0)]
every_alias = pytest.mark.parametrize(("algorithm", "shared", "field", "value", "other"), ALIASES)


def error_of(command_line: str) -> str:
    with pytest.raises(SettingsError) as caught:
        parse(command_line.split())
    message = str(caught.value)
    assert "\n" not in message
    assert [field for _, _, field, *_ in HIDDEN if option(field) in message] == []
    return message


def file_with(folder: Path, algorithm: str, entries: str) -> Path:
    path = folder / "settings.yaml"
    path.write_text(f"algorithm: {algorithm}\n{algorithms.spec(algorithm).section}: {{{entries}}}\n")
    return path


@pytest.mark.slow_except("lasgd-*", "localsgd-*", "powersgd-*")
@every_alias
def test_both_names_give_the_same_settings(algorithm, shared, field, value, other, tmp_path) -> None:
    expected = parse(f"{option(shared)} {value} --algorithm {algorithm}".split())
    assert getattr(expected.of_algorithm, field) == value
    assert parse(f"--algorithm {algorithm} --{shared}={value}".split()) == expected
    assert parse(["--settings", str(file_with(tmp_path, algorithm, f"{field}: {value}"))]) == expected
    assert parse(["--settings", str(file_with(tmp_path, algorithm, f"{shared}: {value}"))]) == expected
    assert settings_of(algorithm, {shared: value}) == expected.of_algorithm
    assert f"  {field}: {value}\n" in to_yaml(expected)
    assert f" {shared}:" not in to_yaml(expected)


@every_alias
def test_a_shared_name_overrides_a_saved_value(algorithm, shared, field, value, other, tmp_path) -> None:
    file_with(tmp_path, algorithm, f"{field}: {value}")
    settings = parse(["--resume", "--run-dir", str(tmp_path), option(shared), str(other)])
    assert getattr(settings.of_algorithm, field) == other


@pytest.mark.slow_except("lasgd-*", "localsgd-allreduce*", "powersgd-*")
@every_alias
def test_two_names_with_different_values_are_refused(
    algorithm, shared, field, value, other, tmp_path
) -> None:
    for entries in ({shared: value, field: other}, {field: other, shared: value}):
        text = ", ".join(f"{key}: {'null' if each is None else each}" for key, each in entries.items())
        assert "same setting" in error_of(f"--settings {file_with(tmp_path, algorithm, text)}")


@pytest.mark.parametrize(("algorithm", "field"), [("lasgd", "tau_max"), ("sgp", "tau")])
def test_the_name_of_a_paper_is_an_option_and_a_keyword_too(algorithm: str, field: str) -> None:
    expected = parse(f"--algorithm {algorithm} --staleness 2".split())
    assert parse(f"--algorithm {algorithm} --staleness 2 {option(field)} 2".split()) == expected
    assert settings_of(algorithm, {field: 2}) == expected.of_algorithm
    assert "same setting" in error_of(f"--algorithm {algorithm} --staleness 2 {option(field)} 1")
    with pytest.raises(SettingsError, match="same setting"):
        settings_of(algorithm, {"staleness": 2, field: 1})


@pytest.mark.parametrize(("algorithm", "shared", "field", "value", "other"), HIDDEN)
def test_the_name_in_a_file_leads_to_the_option_and_the_keyword(
    algorithm, shared, field, value, other
) -> None:
    with pytest.raises(SettingsError, match=f"^unknown option {option(field)}: give {option(shared)}$"):
        parse(f"--algorithm {algorithm} {option(field)} {value}".split())
    with pytest.raises(SettingsError, match=f"^{field} is a name in settings files only: pass {shared}$"):
        settings_of(algorithm, {field: value})


def test_a_file_with_the_setting_of_another_algorithm_is_refused(tmp_path: Path) -> None:
    (tmp_path / "settings.yaml").write_text("preduce: {group_steps: 2}\n")
    error = error_of(f"--algorithm sgp --settings {tmp_path / 'settings.yaml'}")
    assert "the setting group_steps has an effect only with --algorithm preduce" in error


@pytest.mark.parametrize(
    ("command_line", "expected"),
    [
        (
            "--algorithm allreduce --staleness 1",
            "--staleness has an effect only with --algorithm lasgd, sgp, adpsgd",
        ),
        ("--compression-rank 4", "only with --algorithm pipesgd or powersgd, not with lasgd: remove it"),
        ("--algorithm pipesgd --residual late", "--residual has an effect only with --algorithm powersgd"),
        ("--algorithm pipesgd --staleness 0", "--staleness is 0: it must lie in [1, inf)"),
        ("--algorithm pipesgd --compression-rank 0", "--compression-rank is 0"),
        ("--algorithm localsgd --staleness 9", "--staleness is 9"),
        ("--algorithm sgp --staleness 1.5", "--staleness: '1.5' is not a whole number"),
        ("--algorithm powersgd --compression-rank None", "'None' is not a whole number"),
        ("--algorithm powersgd --residual all", "'all' is not one of late, feedback"),
        ("--stalenes 1", "did you mean --staleness?"),
        ("--sent-ran 1", "unknown option --sent-ran"),
    ],
)
def test_mistakes_are_one_line_without_hidden_options(command_line: str, expected: str) -> None:
    assert expected in error_of(command_line)


def test_a_staleness_of_0_does_not_make_lasgd_unbounded(tmp_path: Path) -> None:
    assert "--tau-max 0 for unbounded" in error_of("--staleness 0")
    assert "--tau-max 0 for unbounded" in error_of(
        f"--settings {file_with(tmp_path, 'lasgd', 'staleness: 0')}"
    )
    with pytest.raises(SettingsError, match=r"^staleness is 0, .* tau_max=0 for unbounded"):
        settings_of("lasgd", {"staleness": 0})
    assert parse(["--tau-max", "0"]).of_algorithm.tau_max == 0


def test_messages_about_keywords_use_the_shared_names() -> None:
    with pytest.raises(SettingsError, match="residual has an effect only with powersgd, not with sgp"):
        settings_of("sgp", {"residual": "late"})
    with pytest.raises(SettingsError, match=r"its settings are compression_rank, residual$"):
        settings_of("powersgd", {"xyz": 1})
    with pytest.raises(SettingsError, match="staleness must be a whole number"):
        settings_of("lasgd", {"staleness": "2"})


def test_a_shared_name_outside_a_section_says_where_it_belongs(tmp_path: Path) -> None:
    (tmp_path / "settings.yaml").write_text("compression_rank: 4\n")
    assert "belongs in the section pipesgd or powersgd" in error_of(
        f"--settings {tmp_path / 'settings.yaml'}"
    )


def test_the_help_shows_the_shared_names_and_those_of_the_papers() -> None:
    words = set(build_parser().format_help().split())
    assert {"--tau-max", "--tau", *(option(shared) for _, shared, *_ in ALIASES)} <= words
    assert not words & {option(field) for _, _, field, *_ in HIDDEN}


@every_alias
def test_ranks_compare_the_value_of_the_chosen_algorithm(algorithm, shared, field, value, other) -> None:
    compared = train._by_option(parse(f"--algorithm {algorithm} {option(shared)} {value}".split()))
    assert compared[option(field if field in ("tau", "tau_max") else shared)] == str(value)


@pytest.mark.parametrize(
    ("algorithm", "keywords", "expected"),
    [
        ("powersgd", {"compression_rank": 0}, "^compression_rank is 0: it must lie in"),
        ("sgp", {"momentum_correction": 0.1}, "^momentum_correction needs an optimizer with momentum"),
        ("sgp", {"graph": "ring", "num_peers": 2}, '^num_peers has an effect only with graph="exponential",'),
        ("lasgd", {"compression": torch.bfloat16}, "^compression must be a string"),
        ("allreduce", {"staleness": 1}, "only with lasgd, sgp, adpsgd, .* or parameter-server, not with"),
    ],
)
def test_the_optimizer_names_keywords_and_no_options(algorithm: str, keywords: dict, expected: str) -> None:
    def body(communicator) -> None:
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.Adam(model.parameters())
        with pytest.raises(ValueError, match=expected) as caught:
            DistributedOptimizer(optimizer, model, algorithm, communicator=communicator, **keywords)
        assert "--" not in str(caught.value)

    SimulatedCluster(2).run(body)


@pytest.mark.parametrize("has_model", [False, True])
def test_named_parameters_are_refused_with_the_remedy(has_model: bool) -> None:
    model = torch.nn.Linear(2, 2)
    arguments = [torch.optim.Adam(model.parameters()), *([model] if has_model else [])]
    with pytest.raises(ValueError, match="remove it and pass the model as the second argument"):
        DistributedOptimizer(*arguments, named_parameters=model.named_parameters())
