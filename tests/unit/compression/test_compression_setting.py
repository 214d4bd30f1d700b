"""The setting `compression`: its spellings, its conflicts and the sizes that it predicts."""

from __future__ import annotations

import pytest

from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings
from pushreduce.compression.formats import format_named
from pushreduce.compression.setting import compression_named
from pushreduce.optimizer.keywords import settings_of
from pushreduce.research.training.settings.command_line import parse
from pushreduce.settings.section import SettingsError


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("2 bit", "2bit"),
        ("4-Bit : Hadamard", "4bit:hadamard"),
        ("BFLOAT16", "bfloat16"),
        ("top-k:.030", "topk:0.03"),
        ("topk:1e-3", "topk:0.001"),
        ("LowRank:04", "lowrank:4"),
        ("float32", "none"),
    ],
)
def test_an_unambiguous_spelling_is_understood(text, name):
    assert compression_named(text).name == name


@pytest.mark.parametrize(
    "text",
    ["int8", "5bit", "topk:3", "topk:0", "topk:nan", "topk", "lowrank:0", "lowrank:1.5", "float16:hadamard"],
)
def test_a_malformed_value_is_refused_with_the_valid_forms(text):
    with pytest.raises(SettingsError, match=f"^--compression is '{text}': give none, .* lowrank:4$"):
        parse(["--compression", text])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("pipesgd --compression lowrank:4 --compression-rank 8", "lowrank:4 and --compression-rank 8 choose"),
        ("pipesgd --compression float16 --compression-rank 8", "keep only one"),
        ("sgp --compression 8bit", "give bfloat16 or float16"),
        ("lasgd --compression 2bit --elastic-alpha 0.5", "--compression 2bit .* leave --elastic-alpha"),
        ("powersgd --compression 2bit", "--compression has an effect only with"),
        ("easgd --compression 2bit", "--compression has an effect only with"),
    ],
)
def test_what_cannot_apply_is_refused(options, message):
    with pytest.raises(SettingsError, match=message):
        parse(["--algorithm", *options.split()])


def test_the_narrower_settings_select_the_same_compression():
    assert parse(["--algorithm", "sgp", "--compression", "Float16"]).of_algorithm.message_dtype == "float16"
    assert parse(["--algorithm", "easgd", "--compression", "none"]).algorithm == "easgd"
    assert (
        settings_of("pipesgd", {"compression": "lowrank:8", "compression_rank": 8}).chosen_compression.rank
        == 8
    )


def test_positional_arguments_keep_their_places():
    assert PipeSGDSettings(2, 3, 0.5, 8).sent_rank == 8
    assert LASGDSettings(3).tau_max == 3


@pytest.mark.parametrize(
    "name", ["float16", "8bit", "4bit", "2bit:hadamard", "1bit", "topk:0.03", "topk:1e-05"]
)
def test_the_predicted_share_is_that_of_the_format(name):
    num_elements = 1 << 16
    assert compression_named(name).share_of([[num_elements]]) == format_named(name).num_bytes(
        num_elements
    ) / (4 * num_elements)
