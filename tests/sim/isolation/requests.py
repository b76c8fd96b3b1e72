"""Builds a request of any type from the type alone, and lists and replaces its fields.

A field gets the value that its name has in a table, so that most requests are valid.
"""

from __future__ import annotations

import enum
import functools
import stat
import types
import typing
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.journal import JournalId

Path = tuple[str | int, ...]
PLAIN: Mapping[str, Any] = {
    "name": b"file",
    "new_name": b"moved",
    "mode": stat.S_IFREG | 0o644,
    "length": 4,
    "raw": 4,
    "size": 4,
    "limit": 100,
    "count": 4,
    "modes": meta.Lease.READ | meta.Lease.OPEN,
    "following": 8,
    "layout": 4096,
    "value": b"value",
    "inline": b"ciphertext",
    "chunk_id": bytes(32),
    "before": b"e",
    "action": "cancel",
    "data": 2,
    "parity": 1,
    "segment_length": 64,
    "stored": 10,
    "Extent.kind": meta.ExtentKind.INLINE,
    "Lock.kind": meta.LockKind.WRITE,
    "GetLock.kind": meta.LockKind.WRITE,
    "LockWait.kind": meta.LockKind.WRITE,
    "GetXattr.name": b"user.note",
    "SetXattr.name": b"user.note",
    "RemoveXattr.name": b"user.note",
    "Layouts.xattr": b"user.note",
    "Create.name": b"new",
    "Create.ino": 0,
    "Create.lease": 0,
    "Create.volume": 0,
    "Rmdir.name": b"empty",
    "Rmdir.ino": 0,
    "Rmdir.volume": 0,
    "Unlink.name": b"absent",
    "Unlink.ino": 0,
    "Rename.ino": 0,
    "Rename.name": b"twin",
    "Rename.new_name": b"file",
    "Link.name": b"link",
    "GetAttr.lease": meta.Lease.READ | meta.Lease.OPEN,
    "Layout.lease": meta.Lease.READ | meta.Lease.OPEN,
    "SetAttr.mode": 0o600,
    "CopyRange.to": 100,
    "FindTrash.ino": 0,
    "UnlockHosts.first": 1 << 63,
    "UnlockHosts.last": (1 << 64) - 1,
    "OpenSession.renewed": True,
    "PutFragment.segment_length": 2,
    "GetFragment.index": -1,
}
"""Values by `Type.field` or `field`. Each member adds those of its own session and files."""
OF_DIRECTORIES = ("ReadDir", "SortedNames", "CompareEntries", "GetEntryChanges")


@functools.cache
def hints(kind: type) -> dict[str, Any]:
    return typing.get_type_hints(kind)


def build(kind: Any, values: Mapping[str, Any], name: str = "") -> Any:
    """Return a value of a type; collections have one element, which is named like them."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin in (types.UnionType, typing.Union):
        return build(arguments[0], values, name)
    if origin is tuple and arguments[-1] is not ...:
        return tuple(build(each, values, name) for each in arguments)
    if origin in (tuple, frozenset, list):
        return origin([build(arguments[0], values, name)])
    if origin is dict or kind is Any:
        return {}
    if origin is typing.Literal:
        return arguments[0]
    if issubclass(kind, msgspec.Struct):
        return _build_struct(kind, values)
    if issubclass(kind, enum.Enum):
        return next(iter(kind))
    value = values.get(name)
    return value if isinstance(value, kind) else kind()


def _build_struct(kind: Any, values: Mapping[str, Any]) -> Any:
    fields = {}
    for field in msgspec.structs.fields(kind):
        hint, own = hints(kind)[field.name], f"{kind.__name__}.{field.name}"
        if own in values:
            fields[field.name] = values[own]
        elif field.required or field.name in values:
            fields[field.name] = build(hint, values, field.name)
    return kind(**fields)


def values_of(
    *, shard: int, session: int, directory: int, file: int, snapshot: int, **more: Any
) -> dict[str, Any]:
    """Return the values with which a member's requests concern its own files."""
    return {
        **PLAIN,
        **dict.fromkeys(("parent", "new_parent", "tree", "entries", "CloneTree.source"), directory),
        **{f"{kind}.ino": directory for kind in OF_DIRECTORIES},
        **dict.fromkeys(("ino", "inos", "more", "source", "times", "held", "drop"), file),
        **dict.fromkeys(("base", "FindNames.snapshot"), snapshot),
        "FindTrash.owner": directory,
        "CheckEntries.entries": ((directory, b"secret-small", file),),
        "Accessed.times": ((file, 1 << 62),),
        "JournalRecord.journal": JournalId(session=session, opened=0, ino=file, data_version=1),
        "shard": shard,
        "shards": shard,
        "session": session,
        **more,
    }


def leaves(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the path and value of everything in a request that is not a struct or collection."""
    if isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            yield from leaves(getattr(value, name), (*path, name))
    elif isinstance(value, (tuple, frozenset, list)):
        for index, item in enumerate(value):
            yield from leaves(item, (*path, index))
    elif isinstance(value, dict):
        yield from leaves(tuple(value.items()), path)
    else:
        yield path, value


def with_leaf(value: Any, path: Path, new: Any) -> Any:
    """Return a request in which one leaf is replaced."""
    if not path:
        return new
    step, rest = path[0], path[1:]
    if isinstance(step, str):
        return replace(value, **{step: with_leaf(getattr(value, step), rest, new)})
    items = list(value)
    items[step] = with_leaf(items[step], rest, new)
    return type(value)(items)


def field_of(path: Path) -> str:
    """Return the name of the innermost field on a path."""
    return next(step for step in reversed(path) if isinstance(step, str))
