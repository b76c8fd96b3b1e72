"""Paged fsck queries that list a shard's directory entries and inodes and verify extent maps.

The leader reads each page in its event loop, so a page is limited to `ROWS_MAX` rows and
`PAGES_MAX` extent pages. The caller does the cross-shard checks.
"""

from __future__ import annotations

import stat

import msgspec

from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.ids import volume_of_key, volume_of_segment
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys, pages, read
from cfs.core.meta.intents import Phase
from cfs.core.meta.records import ENTRIES, INODE, Inode
from cfs.core.meta.secondary import ABSENT

ROWS_MAX = 512
PAGES_MAX = 128


class EntryPage(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="entrypage"):
    """Ask for the shard's next directory entries; `after` is the last key, empty at first."""

    after: bytes = b""


class EntryRow(msgspec.Struct, frozen=True, array_like=True):
    """A directory entry reported to fsck."""

    parent: int
    ino: int
    kind: int
    name: bytes
    volume: int = 0
    """The volume of the directory."""


class EntryRows(msgspec.Struct, frozen=True, array_like=True):
    """A page of directory entries and the cursor for the next, empty at the end."""

    rows: tuple[EntryRow, ...]
    after: bytes


class InodePage(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="inodepage"):
    """Ask a metadata shard for the next batch of inodes for fsck.

    The batch follows inode number `after`; `at` is the offset to resume in the first.
    """

    after: int = 0
    at: int = 0


class InodeRow(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An inode reported to fsck, with the allocated bytes and faults of the checked extents."""

    ino: int
    mode: int
    nlink: int
    size: int
    parent: int
    orphan: bool
    """Whether the inode is on the orphan list or in the trash."""
    allocated: int
    held: int
    """The allocated size recorded in the inode."""
    problem: str = ""
    cut: bool = False
    """Whether fsck's check of this file's extents continues in the next reply."""


class InodeRows(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """One batch of a metadata shard's inodes for fsck, with the shard's counters.

    The cursor for the next batch is 0 at the end.
    """

    rows: tuple[InodeRow, ...]
    after: int
    at: int
    inodes: int
    logical_bytes: int
    changes: int


class EntriesOf(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="missing"):
    """Ask which of these inodes of this metadata shard do not exist."""

    inos: tuple[int, ...]


class Missing(msgspec.Struct, frozen=True, array_like=True):
    """The queried inodes that do not exist, and the state by which fsck detects a change."""

    inos: tuple[int, ...]
    volumes: dict[int, int] = {}
    """The volumes of the other queried inodes, unless they are in the default one."""
    versions: dict[int, int] = {}
    """The version of every queried inode, 0 if it is missing. Older software sends none."""
    prepared: tuple[bytes, ...] = ()
    """The cross-shard transactions whose part in this shard is neither committed nor aborted."""


def entry_rows(kv: Reader, query: EntryPage) -> EntryRows:
    """Return one page of directory entries for fsck."""
    rows: list[EntryRow] = []
    start = query.after + b"\0" if query.after else b"d"
    for key, value in kv.scan(start, prefix_end(b"d")):
        parent = keys.number_at(key, 1)
        if not rows or rows[-1].parent != parent:
            volume = directory.volume if (directory := read.inode(kv, parent)) else 0
        slots = ENTRIES.decode(value).slots
        rows += [EntryRow(parent, s.ino, s.kind, s.name, volume) for s in slots]
        if len(rows) >= ROWS_MAX:
            return EntryRows(tuple(rows), key)
    return EntryRows(tuple(rows), b"")


def inode_rows(kv: Reader, query: InodePage) -> InodeRows:
    """Return one page of inodes for fsck, checking their extents."""
    rows: list[InodeRow] = []
    budget = PAGES_MAX
    after, at = query.after, 0
    for key, value in kv.scan(keys.inode(query.after + 1), prefix_end(b"i")):
        ino = keys.number_at(key, 1)
        inode = INODE.decode(value)
        begin = query.at if not rows else 0
        row, reached, used = _row(kv, ino, inode, begin, budget)
        rows.append(row)
        budget -= used
        if row.cut:
            at = reached
            break
        after = ino
        if len(rows) >= ROWS_MAX or budget <= 0:
            break
    else:
        after = 0
    totals = read.totals(kv)
    return InodeRows(
        rows=tuple(rows),
        after=after,
        at=at,
        inodes=totals.inodes,
        logical_bytes=totals.logical_bytes,
        changes=totals.changes,
    )


def missing(kv: Reader, query: EntriesOf) -> Missing:
    """Return the queried inodes that do not exist."""
    inodes = {ino: read.inode(kv, ino) for ino in query.inos}
    return Missing(
        tuple(ino for ino in query.inos if inodes[ino] is None),
        {ino: inode.volume for ino, inode in inodes.items() if inode and inode.volume},
        {ino: inode.version if inode else 0 for ino, inode in inodes.items()},
        tuple(part.txid for part in read.open_transactions(kv) if part.phase is Phase.PREPARED),
    )


def _row(kv: Reader, ino: int, inode: Inode, begin: int, budget: int) -> tuple[InodeRow, int, int]:
    allocated, problem, reached, used = 0, "", inode.size, 0
    if stat.S_ISREG(inode.mode):
        allocated, problem, reached, used = _tiles(kv, ino, inode, begin, budget)
    noted = keys.trashed(inode.trashed, ino) if inode.trashed else keys.orphan(ino)
    return (
        InodeRow(
            ino=ino,
            mode=inode.mode,
            nlink=inode.nlink,
            size=inode.size,
            parent=inode.parent,
            orphan=kv.get(noted) is not None,
            allocated=allocated,
            held=inode.allocated,
            problem=problem,
            cut=not problem and reached < inode.size,
        ),
        reached,
        used,
    )


def _tiles(
    kv: Reader, ino: int, inode: Inode, begin: int, budget: int
) -> tuple[int, str, int, int]:
    """Check a file's extents for fsck, starting at offset `begin`.

    Returns (allocated, problem, offset reached, pages read).
    """
    allocated, expected, used, size = 0, begin, 0, inode.size
    for key, value in kv.scan(keys.page(ino, begin), keys.page(ino, max(size, begin))):
        if used >= max(budget, 1):
            return allocated, "", expected, used
        used += 1
        tiles: list[Extent] = []
        pages.decode_into(tiles, keys.number_at(key, 9), value)
        for tile in tiles:
            if tile.offset != expected or tile.length <= 0:
                return allocated, f"its extents have a gap or overlap at {expected}", expected, used
            expected = tile.offset + tile.length
            if tile.kind is ExtentKind.HOLE:
                continue
            allocated += tile.length
            if problem := _check_reference(kv, ino, tile) or _check_volume(inode.volume, tile):
                return allocated, problem, expected, used
    if expected != size:
        problem = f"its extents end at {expected}, its size is {size}"
        return allocated, problem, size, used
    return allocated, "", size, used


def _check_volume(volume: int, tile: Extent) -> str:
    if volume_of_key(tile.key_version) != volume:
        return f"its extent at {tile.offset} has a key of another volume"
    is_stored = tile.kind is ExtentKind.CHUNK and not tile.segment.startswith(ABSENT)
    if is_stored and volume_of_segment(tile.segment) != volume:
        return f"its extent at {tile.offset} lies in a segment of another volume"
    return ""


def _check_reference(kv: Reader, ino: int, tile: Extent) -> str:
    if tile.kind is ExtentKind.CHUNK:
        key = keys.reference(tile.segment, ino, tile.offset >> keys.BUCKET_SHIFT)
        if kv.get(key) is None:
            return f"its extent at {tile.offset} is not counted as a reference"
    elif kv.get(keys.inline(ino, tile.inline_id)) is None:
        return f"its extent at {tile.offset} refers to missing inline data"
    return ""
