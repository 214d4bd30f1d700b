"""Sends the objects of torch.distributed's calls, such as `all_gather_object`, without pickle.

Under `pushreduce run`, another host must not be able to run code on this one. Accelerate, TRL and torchmetrics use
those calls, so this format admits more than the codec of pushreduce's own messages: any object whose whole state is in
its items, slots and `__dict__`. The receiver looks the class up only in the modules that it has imported, and writes
that state directly. A class's methods for pickling are ignored on both sides.

A message is a tree of nodes. A node is a number, a text, bytes, None, or a list that begins with a tag:

- `["same", number]` is an object that has come before, such as a tied weight.
- `["instance", number, class, items, attributes]` is a container or any other instance.
- `[type, number, arguments, items]` is one of `_VALUES`. Its arguments are not nodes, so a function that builds it
  never gets a rebuilt instance in their place, whose methods it might call.
- `["refused", message]` stands for a whole object that the sender cannot send, so that the receiver raises too.
"""

from __future__ import annotations

import enum
import reprlib
import struct
from argparse import Namespace
from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from pathlib import Path
from types import (
    BuiltinFunctionType,
    MemberDescriptorType,
    NoneType,
    SimpleNamespace,
    WrapperDescriptorType,
)
from typing import Any, NamedTuple
from uuid import UUID

import msgpack
import numpy as np
import torch
from PIL import Image
from torch import nn

from pushreduce import patches
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.job.own_code import is_own_module
from pushreduce.communication.torch_distributed import codec

_SCALARS = frozenset({NoneType, bool, int, float, str, bytes})
_OF_CODEC = (
    *(int, str, complex, range, enum.Enum, Path),
    *(np.ndarray, np.generic, torch.Size, torch.device, torch.dtype),
)
_CONSTANTS: dict[str, Any] = {
    str(constant): constant
    for constant in (
        *(
            None,
            list,
            tuple,
            dict,
            set,
            Counter,
            bool,
            int,
            float,
            str,
        ),  # They are the factories of a defaultdict.
        *(torch.strided, torch.contiguous_format, torch.channels_last, torch.preserve_format),
        *(np.float16, np.float32, np.float64, np.int8, np.int16, np.int32, np.int64, np.uint8),
    )
}
_CONSTANTS["numpy.bool_"] = np.bool_  # Its own name depends on the version of NumPy.
_CONSTANT_NAMES = {id(constant): name for name, constant in _CONSTANTS.items()}
_BASES = (OrderedDict, dict, list, set, frozenset, tuple, SimpleNamespace, object)
"""The built-in types from which an instance's class may derive."""
_HARMLESS_KEYS = (type(Path()), UUID, Counter, Namespace, UserDict)
"""The classes of the standard library whose `__hash__` and `__eq__` may run."""
_HEAP_TYPE = 1 << 9
"""The bit of `type.__flags__` that every class has if it is written in Python."""
_refusals: ContextVar[list[UsageError] | None] = ContextVar("refusals", default=None)
"""The errors that this rank raises once its present collective call has ended, or None outside such a call."""


class _NotDataError(Exception):
    """Says what cannot be sent. `encode` and `decode` turn it into a UsageError."""

    path = ""
    """The way from the whole object to that part, such as ".options['loss']"."""


def replace_pickle() -> None:
    """Makes all of torch.distributed's calls for objects use this format."""
    module = "torch.distributed.distributed_c10d"
    patches.install(f"{module}:_object_to_tensor", _object_to_tensor, in_all_modules=False)
    patches.install(f"{module}:_tensor_to_object", _tensor_to_object, in_all_modules=False)
    for name in patches.OBJECT_COLLECTIVES:
        patches.install(f"torch.distributed:{name}", _raising_afterwards)


def _raising_afterwards(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    """Completes a call even if this rank's object is refused. Otherwise the receivers would take the next call's."""
    refusals: list[UsageError] = []
    token = _refusals.set(refusals)
    try:
        result = original(*arguments, **keywords)
    finally:
        _refusals.reset(token)
    if refusals:
        raise refusals[0]
    return result


def _object_to_tensor(
    _original: object, value: Any, device: Any, *_: Any, **__: Any
) -> tuple[torch.Tensor, torch.Tensor]:
    try:
        message = encode(value)
    except UsageError as error:
        refusals = _refusals.get()
        if refusals is None:
            raise
        refusals.append(error)
        message = msgpack.packb(["refused", str(error)])
    data = torch.frombuffer(bytearray(message), dtype=torch.uint8).clone()  # Torch resizes it.
    return data.to(device), torch.tensor([len(data)], device=device)


def _tensor_to_object(_original: object, data: torch.Tensor, size: Any, *_: Any, **__: Any) -> Any:
    return decode(data[: int(size)].cpu().numpy().tobytes())


def encode(value: Any) -> bytes:
    """Returns `value` as bytes. It raises UsageError if `value` contains anything other than data."""
    try:
        tree = _Writer().node_of(value)
    except RecursionError:
        raise _refused(f"{type(value).__qualname__}, which is nested too deeply") from None
    except _NotDataError as error:
        place = f" at {type(value).__qualname__}{error.path}" if error.path else ""
        raise _refused(f"{error}{place}") from None
    return codec.pack(tree, lambda number: msgpack.ExtType(0, hex(number).encode()))  # It exceeds 64 bits.


def decode(data: bytes) -> Any:
    """Returns the value that `encode` has turned into `data`."""
    tree = codec.unpack(data, lambda _, digits: int(digits, 16))
    match tree:
        case ["refused", str(message)]:
            raise UsageError(message)
    try:
        return _Reader().value_of(tree)
    except _NotDataError as error:
        raise _refused(str(error)) from None


def _of_tensor(tensor: torch.Tensor) -> list[Any]:
    return [codec.encode(tensor), tensor.is_cuda, isinstance(tensor, nn.Parameter), tensor.requires_grad]


def _to_tensor(data: bytes, is_cuda: bool, is_parameter: bool, requires_grad: bool) -> torch.Tensor:
    tensor = codec.decode(data)
    if type(tensor) is not torch.Tensor:
        raise _NotDataError(f"{type(tensor).__qualname__} as a tensor")
    if is_cuda and torch.cuda.is_available():
        tensor = tensor.to("cuda")
    return nn.Parameter(tensor, requires_grad) if is_parameter else tensor


def _to_image(mode: str, size: list[int], pixels: bytes, palette: list[int] | None) -> Image.Image:
    image = Image.frombytes(mode, (size[0], size[1]), pixels)
    if palette:
        image.putpalette(palette)
    return image


def _of_dtype(dtype: np.dtype[Any]) -> list[Any]:
    if dtype.kind == "V":  # Its name omits its fields.
        raise _NotDataError(str(dtype))
    return [dtype.str]


def _to_defaultdict(factory: str, items: list[Any]) -> defaultdict[Any, Any]:
    entries: defaultdict[Any, Any] = defaultdict(_CONSTANTS[factory])
    _fill(entries, dict, items)
    return entries


def _name_of_constant(value: Any) -> str:
    if id(value) not in _CONSTANT_NAMES:
        raise _NotDataError(type(value).__qualname__)
    return _CONSTANT_NAMES[id(value)]


class _Value(NamedTuple):
    """How to take a type apart and put it together. If it has items, `build` gets their list last."""

    arguments_of: Callable[[Any], list[Any]]
    build: Callable[..., Any]
    items_of: Callable[[Any], Iterable[Any]] | None = None


_VALUES: dict[type, _Value] = {
    torch.Tensor: _Value(_of_tensor, _to_tensor),
    Image.Image: _Value(
        lambda image: [image.mode, list(image.size), image.tobytes(), image.getpalette()], _to_image
    ),
    defaultdict: _Value(
        lambda entries: [_name_of_constant(entries.default_factory)],
        _to_defaultdict,
        lambda entries: _items_of(entries, dict),
    ),
    deque: _Value(lambda items: [items.maxlen], lambda length, items: deque(items, length), list),
    slice: _Value(lambda _: [], lambda items: slice(*items), lambda part: [part.start, part.stop, part.step]),
    bytearray: _Value(lambda data: [bytes(data)], bytearray),
    datetime: _Value(lambda moment: [moment.isoformat()], datetime.fromisoformat),
    date: _Value(lambda day: [day.isoformat()], date.fromisoformat),
    time: _Value(lambda moment: [moment.isoformat()], time.fromisoformat),
    timedelta: _Value(lambda span: [span.days, span.seconds, span.microseconds], timedelta),
    Decimal: _Value(lambda number: [str(number)], Decimal),
    UUID: _Value(lambda uuid: [uuid.hex], UUID),
    np.dtype: _Value(_of_dtype, np.dtype),
}
"""An instance of a subclass of one of these types arrives as one of the type itself."""
_TAGS = {
    "codec": _Value(lambda value: [codec.encode(value)], codec.decode),
    "constant": _Value(lambda value: [_name_of_constant(value)], _CONSTANTS.__getitem__),
    "objects": _Value(
        lambda array: [list(array.shape)],
        lambda shape, items: np.fromiter(items, dtype=object, count=len(items)).reshape(shape),
        lambda array: array.flat,
    ),
    **{kind.__name__: value for kind, value in _VALUES.items()},
}


def _tag_of(value: Any) -> str:
    kind = type(value)
    if kind is np.ndarray and value.dtype == object:
        return "objects"
    if id(value) in _CONSTANT_NAMES:
        return "constant"
    if issubclass(kind, _OF_CODEC):
        return "codec"
    return next((base.__name__ for base in _VALUES if issubclass(kind, base)), "instance")


class _Writer:
    """Turns the objects of one message into nodes."""

    def __init__(self) -> None:
        self._numbers: dict[int, int] = {}
        """The number of each object that the receiver will have at this point, by the object's ID."""
        self._objects: list[Any] = []
        """The objects by number. Keeping them prevents a later object from getting the same ID."""

    def node_of(self, value: Any) -> Any:
        kind: type = type(value)
        if kind in _SCALARS:
            return value
        if id(value) in self._numbers:
            return ["same", self._numbers[id(value)]]
        tag = _tag_of(value)
        if tag != "instance":
            arguments_of, _, items_of = _TAGS[tag]
            items = self._nodes_of(list(items_of(value)), value) if items_of else []
            return [tag, self._add(value), arguments_of(value), items]
        base = _base_of(kind)
        if base is None or "<locals>" in kind.__qualname__:
            # torch.distributed.checkpoint sends a rank's error, which the user needs to see.
            raise _NotDataError(repr(value) if isinstance(value, BaseException) else kind.__qualname__)
        # A mutable container exists before its items, which may therefore refer to it.
        number = None if base in (tuple, frozenset) else self._add(value)
        items = self._nodes_of(_items_of(value, base), value)
        number = self._add(value) if number is None else number
        attributes = {}
        for name, part in _attributes_of(value).items():
            try:
                attributes[name] = self.node_of(part)
            except _NotDataError as error:
                error.path = f".{name}{error.path}"
                raise
        return [tag, number, f"{kind.__module__}:{kind.__qualname__}", items, attributes]

    def _nodes_of(self, items: list[Any], container: Any) -> list[Any]:
        nodes: list[Any] = []
        try:
            for item in items:
                nodes.append(item if type(item) in _SCALARS else self.node_of(item))
        except _NotDataError as error:
            index = len(nodes)
            # A dict's keys alternate with its items.
            key = items[index - index % 2] if issubclass(type(container), dict) else index
            error.path = f"[{reprlib.repr(key)}]{error.path}"
            raise
        return nodes

    def _add(self, value: Any) -> int:
        self._numbers[id(value)] = len(self._objects)
        self._objects.append(value)
        return self._numbers[id(value)]


class _Reader:
    """Rebuilds the objects of one message from its nodes."""

    def __init__(self) -> None:
        self._objects: dict[int, Any] = {}

    def value_of(self, node: Any) -> Any:
        if type(node) is not list:
            return node
        tag, number, *parts = node
        if tag == "instance":
            self._build_instance(number, *parts)
        elif tag != "same":
            arguments, items = parts
            if _TAGS[tag].items_of:
                arguments = [*arguments, self._values_of(items)]
            self._objects[number] = _TAGS[tag].build(*arguments)
        return self._objects[number]

    def _values_of(self, nodes: list[Any]) -> list[Any]:
        return [self.value_of(node) if type(node) is list else node for node in nodes]

    def _build_instance(self, number: int, name: str, items: list[Any], attributes: dict[str, Any]) -> None:
        kind: Any = codec.find_imported(name)
        if kind is None:
            raise UsageError(
                f"another rank has sent an object of type {name}: import that class on all ranks"
            )
        base = _base_of(kind) if issubclass(type(kind), type) else None
        if base is None:
            raise _NotDataError(name)
        if base in (tuple, frozenset):
            values = self._values_of(items)
            _check_keys(values if base is frozenset else ())
            instance = base.__new__(kind, values)
            self._objects[number] = instance
        else:
            instance = base.__new__(kind)
            self._objects[number] = instance
            _fill(instance, base, self._values_of(items))
        if attributes:
            codec.set_attributes(instance, {key: self.value_of(node) for key, node in attributes.items()})


def _items_of(value: Any, base: Any) -> list[Any]:
    """Returns what a container holds, without calling methods of a subclass. A dict's keys alternate with its items."""
    if issubclass(base, dict):
        _check_keys(base.keys(value))
        return [part for pair in base.items(value) for part in pair]
    items = [] if base in (SimpleNamespace, object) else list(base.__iter__(value))
    _check_keys(items if base in (set, frozenset) else ())
    return items


def _fill(container: Any, base: Any, items: list[Any]) -> None:
    """Puts the result of `_items_of` into an empty container."""
    if issubclass(base, dict):
        _check_keys(items[::2])
        for key, item in zip(items[::2], items[1::2], strict=True):
            base.__setitem__(container, key, item)
    elif base in (list, set):
        _check_keys(items if base is set else ())
        base.__init__(container, items)


def _attributes_of(value: Any) -> dict[str, Any]:
    """Returns what `codec.set_attributes` writes."""
    attributes: dict[str, Any] = {}
    kind: type = type(value)
    for name, descriptor in _storage_of(kind).items():
        with suppress(AttributeError):  # A slot may be empty.
            stored = descriptor.__get__(value)
            attributes |= stored if name == "__dict__" else {name: stored}
    return attributes


@lru_cache(1024)
def _storage_of(kind: type) -> dict[str, Any]:
    """Returns the descriptors of a class's slots, and that of its instances' `__dict__`."""
    members = codec.members_of(kind).items()
    return {name: part for name, part in members if name == "__dict__" or type(part) is MemberDescriptorType}


@lru_cache(1024)
def _base_of(kind: type) -> Any:
    """Returns the built-in type that holds an instance's items, or None if an instance cannot be rebuilt from data."""
    lineage = codec.lineage_of(kind)
    base = next(candidate for candidate in _BASES if candidate in lineage)
    # A class that is written in C has state that no attribute shows. Its allocator or its size reveals it.
    is_compiled = any(
        not ancestor.__flags__ & _HEAP_TYPE
        or type(codec.namespace_of(ancestor).get("__new__")) is BuiltinFunctionType
        for ancestor in lineage
        if ancestor not in _BASES
    )
    num_slots = sum(
        type(member) is MemberDescriptorType
        for ancestor in lineage
        for member in codec.namespace_of(ancestor).values()
    )
    num_pointers = num_slots + bool(kind.__dictoffset__) + bool(kind.__weakrefoffset__)
    has_hidden_state = kind.__basicsize__ > base.__basicsize__ + num_pointers * struct.calcsize("P")
    return None if is_compiled or has_hidden_state or codec.runs_code_unasked(kind) else base


def _check_keys(keys: Iterable[Any]) -> None:
    """Raises UsageError if putting these into a dict or a set would run a library's `__hash__` or `__eq__`.

    Those of dataclasses and of the user's own classes may run, and are taken to use all their attributes.
    """
    waiting = [key for key in keys if type(key) not in _SCALARS]
    seen: set[int] = set()
    while waiting:
        key = waiting.pop()
        kind: type = type(key)
        base = _base_of(kind)
        if base is None or id(key) in seen or kind in _HARMLESS_KEYS or issubclass(kind, enum.Enum):
            continue
        seen.add(id(key))
        members = codec.members_of(kind)
        has_code = not {type(members["__hash__"]), type(members["__eq__"])} <= {
            WrapperDescriptorType,
            NoneType,
        }
        if has_code and not ("__dataclass_fields__" in members or is_own_module(members["__module__"])):
            raise _NotDataError(f"{kind.__qualname__} as a key or in a set")
        if has_code or base is not object:
            waiting += _items_of(key, base)
            waiting += _attributes_of(key).values()


def _refused(what: str) -> UsageError:
    return UsageError(
        f"under pushreduce run, torch.distributed cannot send {what}, because unpickling would let one host run code "
        "on another: send plain data (numbers, text, containers, tensors, or objects that hold only those), such as "
        "its state_dict(), or send pickle.dumps(value) between hosts that you trust"
    )
