"""Finds the data that is not in the storage class of its files.

`Misplaced` scans a shard's back references, and names the segments that a file of another class
refers to. Files in other shards may want the same chunks elsewhere, so `Wants` then asks all shards
about each chunk of those segments. Both only read, and their answers may be stale.

Old versions in snapshots follow the class of the live file. If that is gone, they count as cold
data of the class that they are in.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import msgspec

from cfs.core.ids import class_of_segment
from cfs.core.kv import Reader
from cfs.core.meta import keys, live, read
from cfs.core.meta.records import Inode

WORK_MAX = 2048
"""The references read for one reply, which take the leader about ten milliseconds."""
SEGMENTS_MAX = 256
_NO_SEGMENTS = b"r\xf0"
"""From here on, ids mark data that a secondary site lacks."""


class Rules(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Which storage class the data of a file belongs in."""

    chains: dict[str, tuple[tuple[int, int], ...]]
    """For each open class, the numbers of itself and of those that it descends to.

    Each number comes with the time, in nanoseconds, up to which a file's last use puts it there.
    """

    def wanted(self, inode: Inode) -> int:
        """Return the number of the class for a file's data."""
        chain = self.chains.get(inode.storage_class)
        if chain is None:
            return 0
        used_ns = max(inode.atime_ns, inode.mtime_ns, inode.btime_ns)
        number = chain[0][0]
        for lower, until_ns in chain[1:]:
            if used_ns > until_ns:
                break
            number = lower
        return number


class Misplaced(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="misplaced"):
    """Ask for the next segments that files of another storage class refer to."""

    rules: Rules
    after: bytes = b""


class MisplacedPage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to `Misplaced`; `after` is the next cursor, empty at the end."""

    segments: tuple[bytes, ...]
    after: bytes


class Wants(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="wants"):
    """Ask in which storage classes this shard's files want the chunks of some segments."""

    rules: Rules
    segments: tuple[bytes, ...]
    after: bytes = b""


class WantedPart(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The referenced chunks of one data segment, as far as one reply covers them."""

    segment: bytes
    data: int
    parity: int
    segment_length: int
    chunks: tuple[tuple[int, int, tuple[int, ...]], ...]
    """Each chunk's offset and stored length, and the numbers of the classes that want it."""


class WantsPage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to `Wants`; `after` is the next cursor, empty at the end."""

    parts: tuple[WantedPart, ...]
    after: bytes


def misplaced_page(kv: Reader, query: Misplaced) -> MisplacedPage:
    """Return the next segments that may have chunks to move."""
    wanted = _wanted(kv, query.rules)
    found: dict[bytes, None] = {}
    last = query.after
    for work, (key, _) in enumerate(kv.scan(last + b"\0" if last else b"r", _NO_SEGMENTS)):
        segment = key[1:17]
        if work >= WORK_MAX or len(found) >= SEGMENTS_MAX:
            return MisplacedPage(segments=tuple(found), after=last)
        if segment not in found and wanted(segment, keys.number_at(key, 17)) != class_of_segment(
            segment
        ):
            found[segment] = None
        last = key
    return MisplacedPage(segments=tuple(found), after=b"")


def wants_page(kv: Reader, query: Wants) -> WantsPage:
    """Return the next chunks of the query's segments. Raises Malformed for too many segments."""
    wanted = _wanted(kv, query.rules)
    uses, after = live.users_page(kv, live.Live(after=query.after, segments=query.segments))
    parts = tuple(
        WantedPart(
            segment=form.segment,
            data=form.data,
            parity=form.parity,
            segment_length=form.segment_length,
            chunks=tuple(
                (at, stored, tuple(sorted({wanted(form.segment, ino) for ino in inos})))
                for at, stored, inos in chunks
            ),
        )
        for form, chunks in uses
    )
    return WantsPage(parts=parts, after=after)


def _wanted(kv: Reader, rules: Rules) -> Callable[[bytes, int], int]:
    """Return a function that gives the class in which an inode wants its part of a segment."""
    lowest = {chain[0][0]: chain[-1][0] for chain in rules.chains.values()}

    @functools.cache
    def of_inode(ino: int) -> int | None:
        inode = read.inode(kv, ino)
        return None if inode is None else rules.wanted(inode)

    def wanted(segment: bytes, ino: int) -> int:
        if (number := of_inode(ino)) is not None:
            return number
        return lowest.get(class_of_segment(segment), 0)

    return wanted
