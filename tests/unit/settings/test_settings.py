"""Settings and their YAML form: round trip, ranges, settings that would be ignored."""

from __future__ import annotations

import math
import re
import types
from dataclasses import fields, is_dataclass, replace
from typing import Any, get_args, get_origin, get_type_hints

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pushreduce import algorithms
from pushreduce.research.training.settings.run import Settings, all_rules, check, run_settings, settings_class
from pushreduce.settings.file import dataclass_from_yaml, to_yaml
from pushreduce.settings.graphs import GRAPHS
from pushreduce.settings.section import SettingsError, documented_option, leaves, option, sections


def from_yaml(text: str, *, source: str) -> Settings:
    return dataclass_from_yaml(settings_class(), text, source=source)


DEFAULTS = dict(leaves(run_settings()))
SECTIONS = [type(each) for each in sections(run_settings())]
HINTS = {name: hint for each in SECTIONS for name, hint in get_type_hints(each).items() if name in DEFAULTS}
INTERVALS = {name: interval for each in SECTIONS for name, interval in each.INTERVALS.items()}


def any_value(annotation: Any) -> st.SearchStrategy[Any]:
    if is_dataclass(annotation):
        hints = get_type_hints(annotation)
        values = {item.name: any_value(hints[item.name]) for item in fields(annotation)}
        return st.builds(annotation, **values)
    if annotation is float:
        return st.floats(allow_nan=False)
    if get_origin(annotation) is tuple:
        return st.lists(any_value(get_args(annotation)[0])).map(tuple)
    if get_origin(annotation) is types.UnionType:
        return st.one_of(map(any_value, get_args(annotation)))
    return st.from_type(annotation)


def with_values(**values: Any) -> Settings:
    """Returns the defaults with some settings replaced, in whichever section they are."""
    settings = run_settings()
    for section in fields(settings):
        inner = getattr(settings, section.name)
        if is_dataclass(inner):
            own = {item.name: values.pop(item.name) for item in fields(inner) if item.name in values}
            settings = replace(settings, **{section.name: replace(inner, **own)})
    return replace(settings, **values)


def error_of_yaml(text: str) -> str:
    with pytest.raises(SettingsError) as caught:
        from_yaml(text, source="FILE")
    message = str(caught.value)
    assert "\n" not in message
    assert message.startswith("FILE")
    return message


@given(any_value(settings_class()))
def test_yaml_gives_back_exactly_what_was_saved(settings: Settings) -> None:
    text = to_yaml(settings)
    assert from_yaml(text, source="FILE") == settings
    assert text.startswith("algorithm:")


LOOKALIKES = [
    "1e-3",
    "no",
    "null",
    "~",
    "0x10",
    "010",
    "1:30",
    "2024-01-01",
    "#",
    "- a",
    "a: b",
    "",
    "'",
    "é",
    "\\x85",
]


@pytest.mark.parametrize("text", [*LOOKALIKES, "\x85"])
def test_strings_that_look_like_something_else_stay_strings(text: str) -> None:
    settings = with_values(run_dir=text)
    assert from_yaml(to_yaml(settings), source="FILE") == settings


def test_yaml_is_meant_to_be_read() -> None:
    lines = to_yaml(run_settings()).splitlines()
    assert "  decay_epochs: [30.0, 60.0, 80.0]" in lines
    headings = [line.rstrip(":") for line in lines if line.endswith(":")]
    own = [spec.section for spec in algorithms.specs().values() if hasattr(run_settings(), spec.section)]
    own.insert(own.index("sgp"), "topology")  # A shared section comes before its first user.
    assert headings == [
        "data",
        "optimizer",
        "training",
        "emulation",
        "wire",
        *own,
        "images",
        "language",
        "translation",
        "fine_tuning",
    ]


def test_numbers_as_people_write_them() -> None:
    optimizer = from_yaml("optimizer: {base_lr: 1e-3, decay_epochs: [1, 2.5]}", source="FILE").optimizer
    assert (optimizer.base_lr, optimizer.decay_epochs) == (1e-3, (1.0, 2.5))
    assert all(type(value) is float for value in (optimizer.base_lr, *optimizer.decay_epochs))


@pytest.mark.parametrize("empty", ["", "# nothing\n"])
def test_an_empty_file_gives_the_defaults(empty: str) -> None:
    assert from_yaml(empty, source="FILE") == run_settings()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("lasgd: {tau_mx: 1}", "unknown setting lasgd.tau_mx: did you mean lasgd.tau_max?"),
        ("tau_max: 1", "unknown setting tau_max: did you mean lasgd.tau_max?"),
        ("zzzzzz: 1", "unknown setting zzzzzz: see --help"),
        ("recipe: lora", "unknown setting recipe: give --recipe on the command line"),
        ("1: 1", "unknown setting 1"),
        ("lasgd: {compression: none}", "unknown setting lasgd.compression: did you mean wire.compression?"),
        ("lasgd: 3", "section lasgd must be a mapping"),
        ("[1, 2]", "the file must be a mapping"),
        ("just text", "the file must be a mapping"),
        ("seed: true", "seed must be a whole number, but is True"),
        ("seed: 1.5", "seed must be a whole number, but is 1.5"),
        ("seed: 'one'", "seed must be a whole number, but is 'one'"),
        ("seed: null", "seed must be a whole number, but is None"),
        ("training: {epochs: true}", "training.epochs must be a number, but is True"),
        ("training: {epochs: a}", "training.epochs must be a number, but is 'a'"),
        ("trace: 2", "trace must be true or false, but is 2"),
        ("trace: maybe", "trace must be true or false, but is 'maybe'"),
        ("run_dir: 5", "run_dir must be text (quoted) or null, but is 5"),
        (
            "algorithm: sgp2",
            f"algorithm must be one of {', '.join(algorithms.specs())}, auto, forecast, streaming, but is 'sgp2'",
        ),
        (
            "optimizer: {decay_epochs: 30 60}",
            "optimizer.decay_epochs must be a list of numbers, but is '30 60'",
        ),
        ("optimizer: {decay_epochs: [a]}", "optimizer.decay_epochs must be a list of numbers, but is ['a']"),
        ("optimizer: {decay_epochs: ''}", "optimizer.decay_epochs must be a list of numbers, but is ''"),
        ("seed: 1\nseed: 2", "line 2: 'seed' is given twice: keep one"),
        ("lasgd: {tau_max: 1, tau_max: 2}", "'tau_max' is given twice"),
        ("lasgd: {tau_max: 1", "line 1"),
        ("seed: !!python/object/apply:os.getcwd []", "could not determine a constructor"),
        ("seed: \x00", "FILE"),
        ('"a\\nb": 1', "unknown setting a\\nb"),
        ("seed: !!int ''", "a value cannot be read (IndexError)"),
    ],
)
def test_yaml_mistakes_are_one_line(text: str, expected: str) -> None:
    assert expected in error_of_yaml(text)


def test_names_are_unique_since_options_have_no_section() -> None:
    names = [name for name, _ in leaves(run_settings())]
    assert len(names) == len(set(names))


@pytest.mark.parametrize("algorithm", ["allreduce", "lasgd", "sgp"])
def test_what_several_sections_have_is_one_setting(algorithm: str) -> None:
    settings = with_values(algorithm=algorithm, compression="bfloat16")
    assert type(settings.of_algorithm) is algorithms.spec(algorithm).settings
    assert settings.of_algorithm.compression == "bfloat16"


def test_every_number_has_an_interval() -> None:
    assert {name for name, hint in HINTS.items() if re.search(r"\b(int|float)\b", str(hint))} == set(
        INTERVALS
    )


def test_defaults_pass() -> None:
    check(run_settings())


@pytest.mark.parametrize("name", INTERVALS)
def test_numbers_out_of_range_are_refused(name: str) -> None:
    default = DEFAULTS[name]
    low, high = (float(end) for end in INTERVALS[name][1:-1].split(","))
    for number, inside in [
        (low, INTERVALS[name][0] == "["),
        (high, INTERVALS[name][-1] == "]"),
        (low - 1, False),
        (math.nan, False),
        (math.inf, False),
    ]:
        value = (number,) if isinstance(default, tuple) or name == "shard_proportions" else number
        messages = []
        try:
            check(with_values(**{name: value}))
        except SettingsError as error:
            messages = [str(error)]
        # A value in range may still be refused because of other settings.
        flag = documented_option(run_settings(), name)
        refused = any(re.fullmatch(f"{flag} is .*: it must lie in .*", m) for m in messages)
        assert refused != inside


USES = [(name, condition, allowed) for names, condition, allowed in all_rules() for name in names]
PAIRS = {(name, condition) for name, condition, _ in USES}
OTHER_VALUES = {
    "num_loader_workers": 2,
    "worker": "host",
    "data_dir": "somewhere",
    "dropout": 0.1,
    "shards": "dirichlet",
    "vocabulary_size": 50_257,
    "source_language": "fr",
    "target_language": "fr",
    "validation_set": "newstest2013",
    "download": True,
    "skip_corrupt": True,
    "nesterov": False,
    "momentum": 0.5,
    "decay_epochs": (1.0,),
    "decay_factor": 0.5,
    "min_lr_factor": 0.1,
    "adam_betas": (0.9, 0.98),
    "elastic_alpha": 0.5,
    "elastic_beta": 0.5,
    "gradient_point": 0.5,
    "graph": "ring",
    "graph_checksum": "a",
    "num_peers": 2,
    "biased": True,
    "compression": "bfloat16",
    "slot_patience_seconds": 0.5,
    "servers": 2,
    "staleness_bound": 3,
    "neighbours": "complete",
    "mixing": "after",
    "correction": "d2",
    "gradient_rest": "feedback",
    "damped_rank": 8,
    "damped_share": 0.2,
    "sent_rank": 8,
    "centre_update": "synchronous",
    "centre_shards": 2,
    "moving_rate": 0.5,
    "momentum_correction": 0.5,
    "outer": "slowmo",
    "always_compress": True,
    "without_residual": True,
    "send_ahead": True,
    "offload": True,
    "measure_link": True,
    "pace": "own",
    "outer_lr": 0.5,
    "outer_floor": 0.5,
    "only_worker": 0,
    "outer_momentum": 0.9,
    "muon_momentum": 0.9,
    "lora_rank": 8,
    **dict.fromkeys(
        ("text_column", "messages_column", "response_column", "validation_data", "chat_template"), "a"
    ),
    **dict.fromkeys(("prompt_column", "lora_target_modules"), ("a",)),
    **dict.fromkeys(("lora_alpha", "lora_dropout"), 0.5),
    "sequence_length": 519,
    "shard_proportions": (1.0, 2.0),
}
OF_OWN_PACE = {"outer": "whitened", "delay_steps": 1}
NEEDED = {
    "biased": {"tau": 1},
    "send_ahead": {"tau": 1},
    "always_compress": {"compression": "4bit"},
    "without_residual": {"compression": "bfloat16"},
    "offload": {"low_memory": True},
    "only_worker": {"outer": "whitened", "global_batch_size": 4},
    "pace": OF_OWN_PACE,
    "max_staleness": OF_OWN_PACE,
    "measure_link": OF_OWN_PACE | {"compression": "4bit"},
    **{
        name: {"lora_rank": 8}
        for name in ("load_in_4bit", "lora_alpha", "lora_dropout", "lora_target_modules", "merge_adapters")
    },
}
"""The further settings that a setting needs in order to have an effect, beyond those of the rules."""


@pytest.mark.parametrize(("name", "condition", "allowed"), USES)
def test_a_setting_that_would_be_ignored_is_refused(
    name: str, condition: str, allowed: tuple[str, ...]
) -> None:
    default = DEFAULTS[name]
    other = OTHER_VALUES[name] if name in OTHER_VALUES else default + 7
    is_documented = documented_option(run_settings(), name) == option(name)
    subject = option(name) if is_documented else f"the setting {name}"
    conditions = {each: values[0] for setting, each, values in USES if setting == name and each != condition}
    for value in (None, *GRAPHS) if condition == "graph" else get_args(HINTS[condition]):
        if value in ("sparseloco", "whitened", "scaled"):
            conditions["compression"] = "topk:0.03" if value == "sparseloco" else "4bit"
        if value in allowed:
            if "own" not in (value, conditions.get("pace")):  # That pace is valid only with further settings.
                check(with_values(**{**conditions, condition: value}))
            needed = (
                {} if condition == "algorithm" and value in algorithms.SELF_CHOOSING else NEEDED.get(name, {})
            )
            given = "whitened" if name == "outer" and value in algorithms.SELF_CHOOSING else other
            check(with_values(**{**needed, **conditions, condition: value, name: given}))
        else:
            independent = {
                each: needed for each, needed in conditions.items() if (each, condition) not in PAIRS
            }
            with pytest.raises(SettingsError, match=f"^{subject} has an effect only with"):
                check(with_values(**{**independent, condition: value, name: other}))


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"resume": True}, "add --run-dir"),
        ({"evaluate": "model.pt", "run_dir": "x"}, "--evaluate does not train"),
        ({"evaluate": "model.pt", "trace": True}, "--evaluate does not train"),
        ({"momentum": 0.0}, "add --no-nesterov"),
        ({"schedule": "step", "decay_epochs": (2.0, 1.0)}, "must increase"),
        ({"schedule": "step", "decay_epochs": ()}, "--decay-epochs is empty"),
        ({"warmup_epochs": 21.0}, "longer than the run"),
        ({"model": ""}, "--model is empty"),
        ({"algorithm": "sgp", "num_peers": 2, "two_peer_rounds": 5}, "--two-peer-rounds has no effect"),
        ({"algorithm": "sgp", "biased": True}, "add --tau 1"),
        ({"compression": "bfloat16", "elastic_alpha": 0.5}, "leave --elastic-alpha and --elastic-beta at 1"),
        ({"gradient_point": 0.5, "elastic_beta": 0.5}, "leave --elastic-alpha and --elastic-beta at 1"),
        ({"algorithm": "localsgd", "delay_steps": 9}, "give at most --local-steps, 8"),
        ({"algorithm": "localsgd", "local_steps": 2, "num_fragments": 3}, "give at most --local-steps, 2"),
    ],
)
def test_contradictions_are_refused(values: dict[str, Any], expected: str) -> None:
    with pytest.raises(SettingsError, match=expected) as caught:
        check(with_values(**values))
    assert "\n" not in str(caught.value)
