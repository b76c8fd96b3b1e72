"""The table of administrative commands, their handlers and their wire format."""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_type_hints
from unittest.mock import Mock

import msgspec
import pytest
from msgspec import inspect

from cfs.core.api import admin, root
from cfs.core.errors import Malformed
from cfs.fs.root.runtime.dispatcher import read_request
from cfs.fs.root.storage.segments.relocator import DataPath
from tests.unit.fs.root.processes import Process
from tests.unit.fs.root.test_join import make_first

WORDS = {
    inspect.StrType: "a",
    inspect.BoolType: True,
    inspect.IntType: 7,
    inspect.FloatType: 0.5,
    inspect.AnyType: b"\xff",
    inspect.BytesType: b"\xfe",
}


def example(of: inspect.Type) -> Any:
    """Build a sample value of a msgspec type, for serialization tests.

    No field keeps its default, and each union takes its last type.
    """
    match of:
        case inspect.StructType(cls=cls, fields=fields):
            return cls(**{field.name: example(field.type) for field in fields})
        case inspect.VarTupleType(item_type=item):
            return (example(item),)
        case inspect.TupleType(item_types=items):
            return tuple(map(example, items))
        case inspect.DictType(key_type=key, value_type=value):
            return {example(key): example(value)}
        case inspect.UnionType(types=types):
            return example(
                [member for member in types if not isinstance(member, inspect.NoneType)][-1]
            )
        case inspect.Metadata(type=inner):
            return example(inner)
        case inspect.LiteralType(values=values):
            return values[0]
    return WORDS[type(of)]


def described(of: inspect.Type) -> str:
    """Describe a type's wire format; `?` marks an optional field."""
    match of:
        case inspect.StructType(fields=fields):
            return " ".join(
                f"{field.encode_name}{'' if field.required else '?'}:{described(field.type)}"
                for field in fields
            )
        case inspect.VarTupleType(item_type=item):
            return f"[{described(item)}]"
        case inspect.TupleType(item_types=items):
            return f"[{', '.join(map(described, items))}]"
        case inspect.DictType(key_type=key, value_type=value):
            return f"{{{described(key)}: {described(value)}}}"
        case inspect.UnionType(types=types):
            return "|".join(map(described, types))
    return type(of).__name__.removesuffix("Type").lower()


def sent(message: Any) -> Any:
    """Return a message after encoding and decoding it."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=type(message))


def test_every_command_has_a_handler_with_the_declared_types(tmp_path):
    make_first(tmp_path / "m1")
    data = DataPath(Mock(), Mock(), Mock())
    root_server = Process(
        tmp_path / "m1", meta=True, links=Mock(), data=data, connect=Mock()
    ).root_server
    assert root_server is not None
    table = root_server.admin.table
    assert set(table) == set(admin.BY_REQUEST)
    for request, run in table.items():
        taken, by, given = get_type_hints(run).values()
        assert (taken, by, given) == (request, str, admin.BY_REQUEST[request].answer)


def test_the_wire_format_is_unchanged():
    """Test that the wire format of administrative commands matches the recorded one.

    Older releases read this format, so new fields must come last and have a default.
    """
    lines = (
        f"{command.name}({described(inspect.type_info(command.request))})"
        f" -> {described(inspect.type_info(command.answer))}".rstrip()
        for command in admin.COMMANDS
    )
    assert sorted(lines) == sorted(Path(__file__).with_name("admin.txt").read_text().splitlines())


@pytest.mark.parametrize("command", admin.COMMANDS, ids=lambda command: command.name)
def test_requests_and_replies_round_trip(command):
    request = example(inspect.type_info(command.request))
    message = sent(admin.pack(request))
    assert message.command == command.name
    assert read_request(command, message.arguments) == request
    answer = example(inspect.type_info(command.answer))
    reply = sent(root.AdminReply(value=admin.plain(answer)))
    reply.value["newer"] = 1
    assert admin.unpack(request, reply) == answer


def test_default_arguments_are_omitted():
    """Administrative requests omit arguments that have their default values.

    An older leader would refuse an argument that it does not know.
    """
    assert admin.pack(admin.TokenCreate(role="client")).arguments == {"role": "client"}
    assert admin.pack(admin.Revoke(node="s1")).arguments == {"node": "s1"}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "token_create: role is missing"),
        ({"role": "client", "valid": 1}, "token_create takes no 'valid'"),
        ({"role": "client", "valid_s": "1"}, "token_create: valid_s: Expected `int .*, got `str`"),
    ],
)
def test_a_wrong_argument_is_named(arguments, message):
    with pytest.raises(Malformed, match=message):
        read_request(admin.BY_NAME["token_create"], arguments)
