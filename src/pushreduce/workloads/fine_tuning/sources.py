"""Finds the files of a data set, on a disk or on the Hugging Face Hub, and tells its splits apart by their names."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from pushreduce.settings.error_text import listed
from pushreduce.workloads.components.data_file import is_archive, is_system_file, needs_unpacking, plain_name
from pushreduce.workloads.fine_tuning.rows import is_named_as_table
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.language.documents import is_document, may_be_unread_text
from pushreduce.workloads.settings import DataSettings

_SPLIT_OF_WORD = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "val", "dev", "eval", "evaluation"), "validation"),
    **dict.fromkeys(("test", "testing"), "test"),
}
_NAME_OF_TEXT_SPLIT = re.compile(rf"(^|[/.])({'|'.join(_SPLIT_OF_WORD)})([/.]|$)")
_NAME_ON_HUB = re.compile(r"(\w[\w.-]*/\w[\w.-]*)(?::([\w.-]+))?(?:@([\w.-]+))?")
_REMEDY = "give the file or folder with your text or chats, or a data set's name on the Hub, as {}"
_METADATA = {"dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json"}
"""The names of the files that the `datasets` library writes beside the data."""


class Source(NamedTuple):
    """The files of a data set, each with the name that says which split it belongs to."""

    names: dict[Path, str]
    folder: Path | None = None
    """The user's folder. If there is one, the files need not all hold data."""


class Splits(NamedTuple):
    train: list[Path]
    validation: list[Path]
    test: list[Path]
    other: list[Path]
    """Beside named splits, a file such as all.jsonl may hold them all."""


def check_paths(data: DataSettings, own: FineTuningSettings) -> None:
    """Raises ValueError if the data or the model is neither on the disk nor named like something on the Hub."""
    if data.model is not None:
        check_model_path(data.model)
    for option, name in (("--data-dir", data_path(data)), ("--validation-data", own.validation_data)):
        if name is not None and not Path(name).exists():
            _name_on_hub(Path(name), option)


def data_path(data: DataSettings) -> Path:
    return Path(data.data_dir or "data/fine-tuning")


def check_model_path(name: str) -> None:
    """Raises ValueError if `name` is a path, but not that of a folder with a whole model."""
    path = Path(name)
    if not path.is_dir() and (path.exists() or name.startswith((".", "/"))):
        raise ValueError(
            f"--model {name} is not a folder: give the folder that holds the model's config.json"
        )
    if (path / "adapter_config.json").is_file() and not (path / "config.json").is_file():
        raise ValueError(
            f"--model {name} holds only LoRA adapters: continue their run with --resume, and add --merge-adapters "
            "for a whole model"
        )


def open_source(path: Path, option: str) -> Source:
    """Lists a file, a folder, or a data set such as `owner/name` or `owner/name:subset@split`, which it downloads.

    Raises:
        ValueError: There is no such data, or it is not in regular files.
    """
    if path.is_dir():
        found = {
            file: str(file.relative_to(path))
            for file in sorted(path.rglob("*"))
            if file.is_file()
            and file.name not in _METADATA
            and not file.match("cache-*.arrow")  # `map` leaves its results beside saved data.
            and not any(map(is_system_file, file.relative_to(path).parts))
            and (plain_name(file) == file or not plain_name(file).is_file())
        }
        return Source(found, path)
    if path.is_file():
        return Source({path: "train"})
    if path.exists():
        raise ValueError(f"{path} is not a regular file, and the data is read several times: save it first")
    name = _name_on_hub(path, option)
    return Source(_download(name[1], name[2], name[3], _REMEDY.format(option)))


def _name_on_hub(path: Path, option: str) -> re.Match[str]:
    """Reads a path that does not exist as a data set's name. Raises ValueError if it looks like a mistyped path."""
    name = _NAME_ON_HUB.fullmatch(str(path))
    if name is None or path.parent.exists() or path.parent.name == "data" or is_named_as_table(path):
        raise ValueError(f"{path} does not exist: {_REMEDY.format(option)}")
    return name


def _download(name: str, subset: str | None, wanted: str | None, remedy: str) -> dict[Path, str]:
    import datasets  # It takes seconds, and `check_paths` must answer at once.

    try:
        splits = datasets.load_dataset(name, subset)
    except Exception as error:  # The Hub's client and each format's reader have their own errors.
        reason = " ".join(str(error).split())[:300] or type(error).__name__
        if "onfig" in reason:
            remedy = f"name a subset, as in {name}:SUBSET"
        raise ValueError(
            f"{name} is not in {Path.cwd()}, and cannot be loaded from the Hub ({reason}): {remedy}"
        ) from error
    others = {split: split for split in splits if _split_named(split) in ("validation", "test")}
    candidates = [split for split in splits if split not in others]
    wanted = wanted or ("train" if len(candidates) != 1 else candidates[0])
    if wanted not in splits:
        raise ValueError(
            f"{name} has the splits {listed(splits, 'and')}: name one, as in {name}@{next(iter(splits))}"
        )
    chosen = {wanted: "train"} if wanted in others else others | {wanted: "train"}
    return {
        Path(file["filename"]): role for split, role in chosen.items() for file in splits[split].cache_files
    }


def divide(names: Mapping[Path, str]) -> Splits:
    """Assigns each file to the split that its name, or else its folder's, mentions last. The default is training."""
    found = {path: _split_of_file(path, name) for path, name in names.items()}
    has_splits = "train" in found.values() and not {"validation", "test"}.isdisjoint(found.values())
    splits = Splits([], [], [], [])
    for path, split in found.items():
        getattr(splits, split or ("other" if has_splits and is_named_as_table(path) else "train")).append(
            path
        )
    return splits


def unused_data(
    source: Source, splits: Splits, validation_data: str | None, *, are_chats: bool
) -> Iterator[str]:
    """Yields a line for each entry of the user's folder that seems to be training data, but is in no split."""
    if (folder := source.folder) is None:
        return
    for path in sorted(folder.rglob("*")):
        is_own = not any(map(is_system_file, path.relative_to(folder).parts))
        if is_own and not path.is_file() and not path.resolve().is_relative_to(folder.resolve()):
            yield f"{path} is a link to a folder or a missing file, which is not followed: link to each file instead"
    read = {*splits.train, *splits.validation, *splits.test}
    # Metadata often has the suffix .json, but hardly that of the other tables.
    suffixes = {plain_name(path).suffix.lower() for path in splits.train if is_named_as_table(path)} - {
        ".json"
    }
    num_read_bytes = bytes_of(splits.train)
    documents = []
    for path, name in source.names.items():
        is_held_out = _split_of_file(path, name) in ("validation", "test") or (
            validation_data is not None and path.resolve().is_relative_to(Path(validation_data).resolve())
        )
        is_for_contest = "submission" in name.lower()  # Kaggle's data sets have a sample of one.
        if path in read or is_held_out or is_for_contest or not path.stat().st_size:
            continue
        if needs_unpacking(path):
            yield f"{path} is an archive, which is not read: unpack it into a folder of its name"
        elif path in splits.other:
            if not name.lower().startswith(("all.", "full.")):
                yield f"{path} is in none of the named splits: add train to its name"
        elif plain_name(path).suffix.lower() in suffixes:
            yield f"{path} cannot be read like {splits.train[0].name}: give it the same columns"
        elif not are_chats and may_be_unread_text(path):
            yield f"{path} has a format that is not read: save its text as {path.stem}.txt"
        elif not are_chats and is_named_as_table(path) and path.stat().st_size > num_read_bytes:
            yield f"{path} is larger than the text that is read, but is skipped: name its --text-column"
        elif is_document(path) or may_be_unread_text(path):
            documents.append(path)
    if bytes_of(documents) > num_read_bytes:
        yield f"{folder} has more text than chats, but only the chats are used: train on one kind at a time"


def bytes_of(files: Iterable[Path]) -> int:
    return sum(file.stat().st_size for file in files)


def _split_of_file(path: Path, name: str) -> str | None:
    # Among a user's notes, "blood test.md" and "training_plan.md" are not splits.
    is_split = is_named_as_table(path) or is_archive(path) or _NAME_OF_TEXT_SPLIT.search(name.lower())
    return _split_named(name) if is_split else None


def _split_named(name: str) -> str | None:
    words = re.findall("[a-z]+", name.lower())
    return next(filter(None, map(_SPLIT_OF_WORD.get, reversed(words))), None)
