"""Levels: what a cluster writes and says, so that two releases can work in one.

A level is a number. A release runs at every level from `OLDEST` to `newest()`; a cluster is at one
(`ClusterMap.level`), and so is each of its Raft groups. At a level nothing is written or proposed
that a release of that level does not know:

* A **command** of the log that came later says so: `LEVEL: ClassVar[int] = 2`.
* A **field** that came later, of a command or a stored record, is the last one, has a default and
  says so: `name: Annotated[int, Since(2)] = 0`. As long as it has its default it is not stored, so
  records are the same bytes whichever release writes them (`pack`).
* What an existing command does when it is applied never changes: a new command takes its place.

Whoever proposes to the root group asks `check`; a shard that is behind the cluster rises first
(`cfs.fs.meta.shard.led`). A group rises by an entry of its own log (`EntryKind.LEVEL`), so every
replica knows before which entry; one that cannot follow stops there, by name. `TABLE` says what
each level brought. How a cluster rises: `cfs.fs.root.upgrade`. How to add a field:
`docs/design/formats.md`.
"""

from __future__ import annotations

import errno as _errno
import functools
import typing
from collections.abc import Callable
from typing import Any

import msgspec

from cfs.core.errors import Refused

OLDEST = 1
FIRST = 1
"""Of a new cluster: earlier releases run it, too."""
TABLE = {
    1: "what releases 0.1 and 0.2 write and say",
    2: "the cluster has a level: older software is refused by name; another site can follow; "
    "chunks can be sealed anew, and volume keys retired",
    3: "journals: a small fsync takes one round trip",
    4: "file attributes (chattr), and the other features that docs/upgrade.md lists for this level",
}
SITES = 2
"""Another site can follow from this one on."""
SITE_CONTROLS = 4
"""Local snapshots, pausing and throttling of replication, and eviction at a full secondary."""
JOURNALS = 3
"""Metadata nodes keep journal records from this one on."""
REMEDY = "install the release that the other nodes run (cfs status)"
"""What to do where something is of a later level."""


class Since(msgspec.Struct, frozen=True):
    """Marks a field that came with a level.

    Equal to no mark of another type: `typing` gives one annotation for all that are equal.
    """

    level: int


class Newer(Refused):
    """Something here was written by a release that runs at levels this one does not know.

    It is whole: nothing to repair, to cut off, or to count as lost.
    """

    errno = _errno.EOPNOTSUPP


def newest() -> int:
    """Give the highest level this software runs at."""
    return max(TABLE)


def of_records(level: int) -> int:
    """Return the level that another site needs to hold the records of a cluster at `level`."""
    return SITES if level == JOURNALS else level


def follow(level: int, what: str) -> int:
    """Give `level` if this software runs at it. Raises Newer, naming `what` is at it."""
    if level > newest():
        raise Newer(
            f"{what} is at level {level}, and this software runs at levels up to {newest()}: "
            f"{REMEDY}",
            reason="level",
        )
    return level


def needed(message: Any) -> int:
    """Give the lowest level at which everything in a command is known."""
    if isinstance(message, msgspec.Struct):
        news = _news(type(message))
        if news is None:
            return OLDEST
        level = news.level
        for name, default, since in news.later:
            if getattr(message, name) != default:
                level = max(level, since)
        return max(level, needed(msgspec.structs.astuple(message))) if news.inside else level
    if isinstance(message, dict):
        message = tuple(message.values())
    if isinstance(message, (tuple, list)):
        return max(map(needed, message), default=OLDEST)
    return OLDEST


def check(message: Any, level: int) -> None:
    """Raise Refused when a command says more than the group's level knows."""
    if level < newest():
        require(needed(message), level, type(message).__name__)


def require(wanted: int, level: int, what: str) -> None:
    """Raise Refused when something needs a higher level than the cluster is at."""
    if wanted > level:
        raise Refused(
            f"{what} comes with level {wanted}, and the cluster is at {level}: "
            "upgrade every node, then run cfs admin upgrade finish",
            reason="level",
        )


def packer(kind: type) -> Callable[[Any], bytes]:
    """Give what encodes stored records of this kind: later fields only if they say something."""
    news = _news(kind)
    if news is None:
        return _encode
    return (lambda record: _encode(_cut(record))) if news.cuts_inside else news.encode


def pack(record: Any) -> bytes:
    """Encode a stored record; see `packer`."""
    return packer(type(record))(record)


def plain(record: Any) -> Any:
    """Give a record as the plain values it is stored as: for a field that may hold anything."""
    return _decode(pack(record))


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


@functools.cache
def later_fields(kind: type[msgspec.Struct]) -> dict[str, int]:
    """Give the fields of a struct that came after level 1, and with which."""
    found: dict[str, int] = {}
    for name, hint in typing.get_type_hints(kind, include_extras=True).items():
        for mark in getattr(hint, "__metadata__", ()):
            if isinstance(mark, Since):
                found[name] = mark.level
    return found


def held(kind: Any) -> set[type[msgspec.Struct]]:
    """Give the structs that a value of this type can hold, itself included."""
    found: set[type[msgspec.Struct]] = set()
    waiting = [kind]
    while waiting:
        one = waiting.pop()
        waiting += typing.get_args(one)
        if isinstance(one, type) and issubclass(one, msgspec.Struct) and one not in found:
            found.add(one)
            waiting += typing.get_type_hints(one, include_extras=True).values()
    return found


class _News:
    """What of a kind of struct came after level 1: found once, as that takes long."""

    def __init__(self, kind: type[msgspec.Struct]) -> None:
        later = later_fields(kind)
        self.level: int = getattr(kind, "LEVEL", OLDEST)
        """With which it came itself."""
        self.later = tuple(
            (field.encode_name, _default(field), later[field.name])
            for field in reversed(msgspec.structs.fields(kind))
            if field.name in later
        )
        """Names, defaults and levels of its later fields, the last field first."""
        self.inside = any(
            getattr(one, "LEVEL", OLDEST) > OLDEST or later_fields(one)
            for one in held(kind) - {kind}
        )
        """A field may hold something that came later."""
        self.cuts_inside = any(later_fields(one) for one in held(kind) - {kind})
        """A field may hold a record with later fields: only then is each field looked at."""
        self.tag = () if kind.__struct_config__.tag is None else (kind.__struct_config__.tag,)
        count = len(self.tag) + len(kind.__struct_fields__)
        self._heads = [_head(count - less) for less in range(len(later) + 1)]
        """How it begins without so many of its last fields."""
        self._tails = [0]
        """How long those are, with their defaults."""
        for _, default, _ in self.later:
            self._tails.append(self._tails[-1] + len(_encode(default)))

    def silent(self, record: Any) -> int:
        """Count the later fields at the end that have their default."""
        count = 0
        for name, default, _ in self.later:
            if getattr(record, name) != default:
                break
            count += 1
        return count

    def encode(self, record: Any) -> bytes:
        """Encode a record, without what it does not say: that is cut off."""
        data = _encode(record)
        if count := self.silent(record):
            return self._heads[count] + data[len(self._heads[0]) : -self._tails[count]]
        return data


@functools.cache
def _news(kind: type) -> _News | None:
    """Give what of a kind came later; None: nothing, in whatever it can hold."""
    if not issubclass(kind, msgspec.Struct) or not kind.__struct_config__.array_like:
        return None
    news = _News(kind)
    return news if news.level > OLDEST or news.later or news.inside else None


def _head(count: int) -> bytes:
    """Give how an array of so many values begins."""
    return _encode([0] * count)[: -count or None]


def _default(field: Any) -> Any:
    made = field.default_factory
    return field.default if made is msgspec.NODEFAULT else made()


def _cut(value: Any) -> Any:
    """Give a value as it is stored: records in it without later fields that have their default."""
    if isinstance(value, msgspec.Struct):
        news = _news(type(value))
        if news is None:
            return value
        if not news.cuts_inside:
            return msgspec.Raw(news.encode(value))
        fields = msgspec.structs.astuple(value)
        return (*news.tag, *map(_cut, fields[: len(fields) - news.silent(value)]))
    if isinstance(value, (tuple, list)):
        return tuple(map(_cut, value))
    if isinstance(value, dict):
        return {key: _cut(each) for key, each in value.items()}
    return value
