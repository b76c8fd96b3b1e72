"""Feature levels: unused new fields are not stored, and unsupported ones are refused."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, ClassVar

import msgspec
import pytest

from cfs.core import levels
from cfs.core.errors import Refused
from cfs.core.levels import Newer, Since
from cfs.core.meta import commands as shard_commands
from cfs.core.root import commands as root_commands


class OldPart(msgspec.Struct, frozen=True, array_like=True):
    size: int


class OldRecord(msgspec.Struct, frozen=True, array_like=True, tag="record"):
    name: bytes
    parts: tuple[OldPart, ...] = ()


class Part(msgspec.Struct, frozen=True, array_like=True):
    size: int
    color: Annotated[int, Since(2)] = 0


class Record(msgspec.Struct, frozen=True, array_like=True, tag="record"):
    name: bytes
    parts: tuple[Part, ...] = ()
    owner: Annotated[str, Since(2)] = ""
    places: Annotated[tuple[int, ...], Since(3)] = ()


Many = msgspec.defstruct(
    "Many",
    [
        *((f"f{n}", int, 0) for n in range(14)),
        ("n", Annotated[bytes, Since(2)], b"none"),
        ("o", Annotated[int | None, Since(3)], None),
    ],
    frozen=True,
    array_like=True,
)
"""A struct whose added fields take it past the 15 elements of a msgpack fixarray."""


class OnlyLater(msgspec.Struct, frozen=True, array_like=True):
    color: Annotated[int, Since(2)] = 0


class Paint(msgspec.Struct, frozen=True, array_like=True, tag="paint"):
    LEVEL: ClassVar[int] = 2

    color: int


def test_an_added_field_at_its_default_is_not_stored() -> None:
    old = OldRecord(b"a", (OldPart(1), OldPart(2)))
    new = Record(b"a", (Part(1), Part(2)))
    assert levels.pack(new) == levels.packer(Record)(new) == msgspec.msgpack.encode(old)
    assert msgspec.msgpack.decode(levels.pack(new), type=Record) == new


@pytest.mark.parametrize(
    ("record", "fields"),
    [
        (Many(), 14),
        (Many(n=b"blue"), 15),
        (Many(o=0), 16),
        (Many(n=b"blue", o=7), 16),
        (OnlyLater(), 0),
        (OnlyLater(7), 1),
    ],
)
def test_a_stored_record_ends_with_its_last_non_default_field(
    record: msgspec.Struct, fields: int
) -> None:
    stored = levels.pack(record)
    assert stored == msgspec.msgpack.encode(msgspec.structs.astuple(record)[:fields])
    assert levels.plain(record) == msgspec.msgpack.decode(stored)


def test_only_the_levels_module_converts_stored_records_to_builtins() -> None:
    """Test that no stored record is serialized in a way that differs between releases.

    msgspec's `to_builtins` keeps new default fields, so two releases' replicas would diverge.

    Administrative commands are exempt because they are never stored.
    """
    core = Path(levels.__file__).parent
    users = [p for p in core.rglob("*.py") if "to_builtins" in p.read_text()]
    assert users == [core / "api/admin/request.py"]


@pytest.fixture
def three_levels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(levels, "TABLE", {1: "", 2: "", 3: ""})


@pytest.mark.usefixtures("three_levels")
@pytest.mark.parametrize(
    ("record", "level"),
    [
        (Many(f1=1), 1),
        (Many(o=0), 3),
        (Record(b"a"), 1),
        (Record(b"a", (Part(1), Part(2, color=7))), 2),
        (Record(b"a", owner="b"), 2),
        (Record(b"a", places=(0,)), 3),
        (Paint(0), 2),
    ],
)
def test_a_record_reports_its_required_level_and_round_trips(
    record: msgspec.Struct, level: int
) -> None:
    assert levels.needed(record) == level
    assert msgspec.msgpack.decode(levels.pack(record), type=type(record)) == record
    levels.check(record, level)
    if level > 1:
        with pytest.raises(Refused, match=f"level {level}, and the cluster is at {level - 1}"):
            levels.check(record, level - 1)


def test_an_unsupported_level_is_named_in_the_error() -> None:
    assert levels.require_supported(levels.newest(), "this") == levels.newest()
    with pytest.raises(Newer, match=r"the cluster is at level 99, .* install the release"):
        levels.require_supported(99, "the cluster")


@pytest.mark.parametrize("commands", [root_commands.AnyCommand, shard_commands.Command])
def test_every_command_and_field_is_of_a_known_level_and_later_ones_are_last(
    commands: type,
) -> None:
    for kind in levels.contained_structs(commands):
        assert 1 <= getattr(kind, "LEVEL", 1) <= levels.newest()
        since = [levels.later_fields(kind).get(name, 1) for name in kind.__struct_fields__]
        assert since == sorted(since), kind


def test_new_commands_and_fields_declare_their_level() -> None:
    """Every new replicated command and field declares the feature level that introduces it.

    An addition without a feature level would reach old replicas that cannot read it.
    """
    kinds = levels.contained_structs(root_commands.AnyCommand) | levels.contained_structs(
        shard_commands.Command
    )
    first = {
        " ".join(
            [
                kind.__name__,
                *(name for name in kind.__struct_fields__ if name not in levels.later_fields(kind)),
            ]
        )
        for kind in kinds
        if getattr(kind, "LEVEL", 1) == 1
    }
    assert sorted(first) == Path(__file__).with_name("first_level.txt").read_text().splitlines()


def later_additions() -> list[str]:
    """List the fields that each level after the first added to each replicated command."""
    lines = []
    for group, commands in (("root", root_commands.AnyCommand), ("shard", shard_commands.Command)):
        for kind in levels.contained_structs(commands):
            first = getattr(kind, "LEVEL", 1)
            since = dict.fromkeys(kind.__struct_fields__, first) | levels.later_fields(kind)
            for level in {first, *since.values()} - {1}:
                fields = (name for name in since if since[name] == level)
                lines.append(" ".join([str(level), group, kind.__name__, *fields]))
    return sorted(lines)


def test_released_levels_are_frozen() -> None:
    """Only lines of an unreleased level may be added to the file, or changed in it."""
    recorded = Path(__file__).with_name("later_levels.txt").read_text().splitlines()
    assert later_additions() == recorded
