"""Converts typed structs to and from Protocol Buffers, without generated code.

A message is a struct whose fields state their numbers:

    class Range(Message, frozen=True):
        start: Annotated[int, Tag(1)] = 0

A field is a `bool`, `int`, `str`, `dict[str, str]`, an optional message, or a tuple of strings or
messages. `int` also stands for `int32` and enumerations, which have the same encoding. A `oneof`
is several optional messages. The `protobuf` library parses and writes the bytes, and skips unknown
fields.
"""

from __future__ import annotations

import functools
import typing
from typing import Any, NamedTuple, TypeVar

import msgspec
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
)
from google.protobuf.message import DecodeError

from cfs.core.errors import Malformed

_SCALARS = {
    bool: FieldDescriptorProto.TYPE_BOOL,
    int: FieldDescriptorProto.TYPE_INT64,
    str: FieldDescriptorProto.TYPE_STRING,
}
_POOL = descriptor_pool.DescriptorPool()


class Message(msgspec.Struct, frozen=True):
    """The base class of Protocol Buffers messages."""


class Tag(msgspec.Struct, frozen=True):
    """Annotates a field with its number on the wire."""

    number: int


_M = TypeVar("_M", bound=Message)


class _Field(NamedTuple):
    name: str
    number: int
    container: Any
    """`tuple` for a repeated field, `dict` for a map, or None."""
    kind: Any


def encode(message: Message) -> bytes:
    """Serialize a message."""
    data: bytes = _wire_class(type(message))(**_plain(message)).SerializeToString()
    return data


def decode(data: bytes, kind: type[_M]) -> _M:
    """Parse a message. Raises Malformed."""
    try:
        return _typed(_wire_class(kind).FromString(data), kind)
    except (DecodeError, UnicodeDecodeError) as error:
        raise Malformed(f"the message is not a valid {kind.__name__}: {error}") from None


def _plain(value: Any) -> Any:
    if isinstance(value, Message):
        return {name: _plain(field) for name, field in msgspec.structs.asdict(value).items()}
    if isinstance(value, str):  # a file name may not be UTF-8, which the wire requires
        return value.encode(errors="backslashreplace").decode()
    return [_plain(item) for item in value] if isinstance(value, tuple) else value


def _typed(wire: Any, kind: type[_M]) -> _M:
    values: dict[str, Any] = {}
    for field in _fields(kind):
        value = getattr(wire, field.name)
        if field.kind in _SCALARS:
            values[field.name] = field.container(value) if field.container else value
        elif field.container:
            values[field.name] = tuple(_typed(item, field.kind) for item in value)
        elif wire.HasField(field.name):
            values[field.name] = _typed(value, field.kind)
    return kind(**values)


@functools.cache
def _fields(kind: type) -> tuple[_Field, ...]:
    fields = []
    for name, annotated in typing.get_type_hints(kind, include_extras=True).items():
        hint, tag = typing.get_args(annotated)
        origin, inner = typing.get_origin(hint), typing.get_args(hint)
        container = origin if origin in (tuple, dict) else None
        fields.append(_Field(name, tag.number, container, inner[0] if inner else hint))
    return tuple(fields)


@functools.cache
def _wire_class(kind: type) -> Any:
    """Describe a struct to the library, as a file of its own, and return the library's class."""
    full_name = f"{kind.__module__}.{kind.__name__}"
    file = FileDescriptorProto(name=full_name, package=kind.__module__, syntax="proto3")
    message = file.message_type.add(name=kind.__name__)
    for field in _fields(kind):
        described = message.field.add(name=field.name, number=field.number)
        described.label = described.LABEL_REPEATED if field.container else described.LABEL_OPTIONAL
        if field.container is dict:
            described.type_name = f".{full_name}.{_add_map_entry(message, field.name)}"
        elif field.kind in _SCALARS:
            described.type = _SCALARS[field.kind]
        else:
            inner = _wire_class(field.kind).DESCRIPTOR.full_name
            described.type_name = f".{inner}"
            if inner not in file.dependency:
                file.dependency.append(inner)
        if described.type_name:
            described.type = described.TYPE_MESSAGE
    _POOL.AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(_POOL.FindMessageTypeByName(full_name))


def _add_map_entry(message: DescriptorProto, field_name: str) -> str:
    """Add the nested type that a map of strings repeats, and return its name."""
    entry = message.nested_type.add(name=field_name.title().replace("_", "") + "Entry")
    entry.options.map_entry = True
    for number, name in enumerate(("key", "value"), start=1):
        entry.field.add(
            name=name, number=number, type=_SCALARS[str], label=FieldDescriptorProto.LABEL_OPTIONAL
        )
    return entry.name
