"""Any file or command line gives either a run or a one-line error, and never a traceback, a hang or executed code.

The tests run in this process and use `agree`, which turns an exception into one line for all ranks.
`--hypothesis-profile many` tries 2,870 cases.
"""

from __future__ import annotations

import gzip
import io
import os
import pickle
import tarfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from counting_aloud import write_corpus
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image
from threaded_ranks import outcomes_of

from pushreduce.communication.interface.agreement import AgreedError, build_on_all
from pushreduce.research.training.checkpointing.verified_files import (
    load_state,
    read_sealed_json,
    write_sealed_json,
)
from pushreduce.research.training.model import load_weights
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.run import check, load, run_settings
from pushreduce.settings.file import to_yaml
from pushreduce.settings.section import SettingsError, leaves, option
from pushreduce.workloads import build_workload
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.language.settings import LanguageSettings
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.translation.settings import TranslationSettings

SETTINGS = to_yaml(run_settings()).encode()
NAMES = [name for name, _ in leaves(run_settings())]


@pytest.fixture(autouse=True, scope="module")
def environment() -> Iterator[None]:
    """Restores the environment variables after the tests of this module."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", "")
        yield


@st.composite
def damaged(draw: st.DrawFn, content: bytes) -> bytes:
    """Returns `content` with a few bytes changed, removed, repeated or inserted, or with its end cut off."""
    damage = bytearray(content)
    for _ in range(draw(st.integers(1, 3))):
        start = draw(st.integers(0, len(damage)))
        stop = min(len(damage), start + draw(st.sampled_from([0, 1, 1, 4, 100, 10**9])))
        new = draw(
            st.one_of(st.binary(max_size=8), st.sampled_from([b"\x00" * 8, b"\xff" * 8, b"-1", b"1e999"]))
        )
        damage[start:stop] = damage[start:stop] * 2 if new == b"-1" else new
    return bytes(damage)


def refused(read: Callable[[], object]) -> str | None:
    """Checks that `read` either accepts its input or gives the rank a one-line error."""
    (outcome,) = outcomes_of(1, lambda communicator: build_on_all(communicator, read) and None)
    if outcome is None:
        return None
    if not isinstance(outcome, AgreedError):
        raise outcome
    assert str(outcome)
    assert "\n" not in str(outcome)
    return str(outcome)


def assert_understood_or_refused(read: Callable[[], object]) -> None:
    message = "understood"
    try:
        read()
    except SettingsError as error:
        message = str(error)
    except SystemExit as ending:  # --help exits.
        message = "" if ending.code else "helped"
    assert message
    assert "\n" not in message


scalars = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(max_size=5),
    st.dates(),
    st.binary(max_size=3),
)
values = st.recursive(
    scalars,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(scalars, inner, max_size=3),
    max_leaves=5,
)
sections = st.sampled_from(["lasgd", "data", "optimizer", "training", "images", "nothing"])


@given(
    content=st.one_of(
        damaged(SETTINGS),
        st.binary(max_size=50),
        st.text(alphabet="{}[]&*!:-?|>%@`\"'#, \nab1.e", max_size=30).map(str.encode),
        st.dictionaries(st.sampled_from(NAMES) | sections, values, max_size=3).map(
            lambda v: yaml.dump(v).encode()
        ),
        st.dictionaries(
            sections, st.dictionaries(st.sampled_from(NAMES), values, max_size=3), max_size=2
        ).map(lambda v: yaml.dump(v).encode()),
    )
)
def test_settings_files(content: bytes, tmp_path_factory: pytest.TempPathFactory) -> None:
    path = tmp_path_factory.getbasetemp() / "fuzzed.yaml"
    path.write_bytes(content)
    assert_understood_or_refused(lambda: check(load(path)))


words = st.one_of(
    st.sampled_from([option(name) for name in [*NAMES, *(f"no_{name}" for name in NAMES)]]),
    st.sampled_from(
        ["0", "1", "-1", "1e999", "nan", "None", "sgp", "lasgd", "true", "", "--", "=", "-h", "../x", "/"]
    ),
    st.text(st.characters(exclude_characters="\0"), max_size=6),  # No argument can contain a NUL.
)


@settings(max_examples=-(-settings().max_examples // 5))  # Each example builds a whole parser.
@given(argv=st.lists(words, max_size=5))
def test_command_lines(argv: list[str]) -> None:
    assert_understood_or_refused(lambda: parse(argv))


def text(directory: Path) -> tuple[DataSettings, object]:
    for name, size in (("train.npy", 90), ("val.npy", 50)):
        np.save(directory / name, np.arange(size, dtype=np.uint16))
    return DataSettings(dataset="text", model="gpt-nano"), LanguageSettings(
        context_length=8, vocabulary_size=100
    )


def shards(directory: Path) -> tuple[DataSettings, object]:
    image_file = io.BytesIO()
    Image.new("RGB", (8, 8), "red").save(image_file, "PNG")
    for split in ("train", "val"):
        with tarfile.open(directory / f"{split}-0.tar", "w") as archive:
            for name, content in (
                ("a.png", image_file.getvalue()),
                ("a.cls", b"0"),
                ("b.png", image_file.getvalue()),
                ("b.cls", b"1"),
            ):
                member = tarfile.TarInfo(name)
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
    os.environ["XDG_CACHE_HOME"] = str(directory)  # The index of the shards is cached there.
    of_data, own = DataSettings(dataset="webdataset", batch_size_per_rank=2), ImageSettings(image_size=8)
    build_workload(replace(of_data, data_dir=str(directory)), own, seed=0, rank=0, size=1)
    return of_data, own


def fashion_mnist(directory: Path) -> tuple[DataSettings, object]:
    for prefix in ("train", "t10k"):
        images, labels = (
            b"\0\0\x08\x03" + b"".join(size.to_bytes(4, "big") for size in (4, 28, 28)),
            b"\0\0\x08\x01\0\0\0\4",
        )
        (directory / f"{prefix}-images-idx3-ubyte").write_bytes(images + bytes(4 * 28 * 28))
        (directory / f"{prefix}-labels-idx1-ubyte.gz").write_bytes(gzip.compress(labels + bytes(range(4))))
    return DataSettings(dataset="fashion-mnist", batch_size_per_rank=2), ImageSettings()


def folders(directory: Path) -> tuple[DataSettings, object]:
    for split in ("train", "val"):
        for name in ("red/a.JPEG", "blue/b.png"):
            (path := directory / split / name).parent.mkdir(parents=True)
            Image.new("RGB", (8, 8), path.parent.name).save(path)
    return DataSettings(dataset="imagefolder", batch_size_per_rank=2), ImageSettings(image_size=8)


def pairs(directory: Path) -> tuple[DataSettings, object]:
    write_corpus(directory)
    return DataSettings(dataset="translation"), TranslationSettings()


@pytest.mark.parametrize("make", [text, shards, fashion_mnist, folders, pairs])
@given(data=st.data())
def test_data_sets(
    make: Callable[[Path], tuple[DataSettings, object]],
    data: st.DataObject,
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    """It also reads the first batches of a data set that opens."""
    directory = tmp_path_factory.mktemp("data")
    of_data, own = make(directory)
    path = data.draw(
        st.sampled_from(
            sorted(path for path in directory.rglob("*") if path.is_file() and path.stat().st_size)
        )
    )
    state = path.stat()
    path.write_bytes(data.draw(damaged(path.read_bytes())))
    os.utime(path, ns=(state.st_atime_ns, state.st_mtime_ns))
    of_data = replace(of_data, data_dir=str(directory))

    def read() -> None:
        workload = build_workload(of_data, own, seed=0, rank=0, size=1)
        next(iter(workload.train_batches()))
        next(iter(workload.validation_batches()))

    refused(read)


RAN: list[str] = []


def run() -> None:
    RAN.append("code from a file")


class Runs:
    """Calls `run` when it is unpickled."""

    def __reduce__(self) -> tuple[object, ...]:
        return run, ()


def state_file(content: object) -> bytes:
    file = io.BytesIO()
    torch.save(content, file)
    return file.getvalue()


STATE = state_file({"weight": torch.ones(2, 3), "bias": torch.zeros(2), "list": [1, 2.0, "three", None]})


@pytest.mark.filterwarnings("ignore:Detected pickle protocol")
@given(
    content=st.one_of(
        damaged(STATE),
        st.binary(max_size=50),
        st.just(state_file({"weight": Runs()})),
        st.just(pickle.dumps(Runs())),
    )
)
def test_files_of_states_and_models(content: bytes, tmp_path_factory: pytest.TempPathFactory) -> None:
    path = tmp_path_factory.getbasetemp() / "fuzzed.pt"
    path.write_bytes(content)
    refused(lambda: load_state(path))
    refused(lambda: load_weights(torch.nn.Linear(3, 2), path, "a layer"))
    assert not RAN


@given(data=st.data())
def test_sealed_json(data: st.DataObject, tmp_path_factory: pytest.TempPathFactory) -> None:
    """A file whose content has changed is refused."""
    path = tmp_path_factory.getbasetemp() / "fuzzed.json"
    whole = {"step": 7, "facts": {"seconds": 1.5, "names": ["a", "b"]}}
    write_sealed_json(path, whole)
    path.write_bytes(
        data.draw(st.one_of(damaged(path.read_bytes()), st.binary(max_size=9), st.just(b"[" * 10**5)))
    )
    content, damage = read_sealed_json(path)
    assert content == whole if damage is None else content is None


def test_a_shard_that_leads_back_to_its_beginning_ends(tmp_path: Path) -> None:
    of_data, own = shards(tmp_path)
    content = bytearray((tmp_path / "train-0.tar").read_bytes())
    content[124:136] = b"\xff" * 10 + b"\xfc\x00"  # This is minus two blocks, in GNU's format.
    content[148:156] = b"%06o\0 " % (sum(content[:148]) + 8 * ord(" ") + sum(content[156:512]))
    (tmp_path / "train-0.tar").write_bytes(content)
    message = refused(
        lambda: build_workload(replace(of_data, data_dir=str(tmp_path)), own, seed=0, rank=0, size=1)
    )
    assert "train-0.tar is not a complete tar file" in str(message)


def test_a_value_that_is_endless_in_print_is_refused_at_once(tmp_path: Path) -> None:
    """Each list holds the previous one ten times."""
    lists = ["&a0 [1]", *(f"&a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 30))]
    (tmp_path / "laughs.yaml").write_text(f"seed: [{', '.join(lists)}]")
    with pytest.raises(SettingsError, match=r"line 1: the .* exceeds the limit"):
        load(tmp_path / "laughs.yaml")
