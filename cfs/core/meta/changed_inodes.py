"""Finds the inodes and names that have changed since a snapshot, for `cfs snapshot diff`."""

from __future__ import annotations

import heapq
import stat
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice, repeat, takewhile

import msgspec
from msgspec.structs import replace

from cfs.core.api.snapshots import (
    LOCAL,
    Changed,
    ChangedEntries,
    CompareEntries,
    FindNames,
    FoundNames,
    GetChanged,
    is_local,
)
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys, read
from cfs.core.meta.history import snapshot_view
from cfs.core.meta.records import ENTRIES, Slot, since_of
from cfs.core.meta.snapshot_records import changed_keys
from cfs.core.meta.versions import EPOCH_MAX
from cfs.core.meta.visibility import BLOCK, is_visible

INODES_MAX = 512
ENTRIES_MAX = 4096
"""The limits of one request, which keep the shard leader responsive."""
NEEDLES_MAX = 16
"""Up to this many inode numbers, a byte search of the entries is faster than decoding them."""

_Record = tuple[bytes, bytes]
_Scan = Callable[[bytes, bytes], Iterable[_Record]]


def changed(kv: Reader, request: GetChanged, volume: int | None = None) -> Changed:
    """Return the next inodes with a saved version, or with changes that a client may hold.

    With `volume`, the reply names no inode of another volume.
    """
    base = snapshot_view(kv, request.base)
    later = snapshot_view(kv, request.later) if request.later else kv
    index, first = b"j" if is_local(request.base) else b"H", request.after + 1
    stop = request.later % LOCAL or EPOCH_MAX + 1
    saved = changed_keys(kv, index, request.base % LOCAL, stop, keys.inode(first))
    leases = () if request.later else kv.scan(keys.lease(first), prefix_end(b"w"))
    candidates = heapq.merge(
        (keys.number_at(key, 1) for key in takewhile(lambda key: key[:1] == b"i", saved)),
        (keys.number_at(key, 1) for key, _ in leases),
    )
    inos = list(islice(candidates, INODES_MAX))
    after = inos[-1] if len(inos) == INODES_MAX else 0
    if after and volume is not None:  # the inodes span more than one block
        after -= after % BLOCK + 1
        inos = [ino for ino in inos if ino <= after]
    directories, files = [], {}
    for ino in inos:
        old, new = read.inode(base, ino), read.inode(later, ino)
        if old is None or new is None or not old.nlink or not new.nlink:
            continue
        if volume not in (None, old.volume):
            continue
        only_read = replace(old, atime_ns=new.atime_ns, version=new.version, hlc=new.hlc) == new
        if only_read and (request.later or read.write_lease(kv, ino) is None):
            continue
        if stat.S_ISDIR(old.mode):
            directories.append(ino)
        else:
            files[ino] = old.nlink
    return Changed(directories=tuple(directories), files=files, after=after)


def find_names(kv: Reader, request: FindNames, volume: int | None = None) -> FoundNames:
    """Search directory entries for inodes. Only directories know their parent.

    With `volume`, the directories of other volumes are skipped.
    """
    view, end = snapshot_view(kv, request.snapshot), min(request.before, prefix_end(b"d"))
    limit = min(max(1, request.limit), ENTRIES_MAX)
    scan_saved: _Scan = partial(_saved, kv, request.snapshot)
    scan_live: _Scan = partial(kv.scan, reverse=True)
    if volume is not None:
        scan_saved = partial(_in_volume, scan_saved, view, volume)
        scan_live = partial(_in_volume, scan_live, view, volume)
    saved, before = _take(scan_saved(b"d", end), limit)
    live, live_before = _take(scan_live(before or b"d", end), limit)
    before = max(before, live_before)
    entries = tuple(
        (slot.ino, keys.number_at(key, 1), slot.name)
        for key in sorted(_naming(saved + live, request.inos))
        if key >= before
        for slot in _slots(view.get(key))  # some version matches, so look up the right one
        if slot.ino in request.inos
    )
    return FoundNames(entries=entries, before=before)


def compare_entries(kv: Reader, request: CompareEntries) -> ChangedEntries:
    """Return the next names that differ in two versions of a directory.

    A local snapshot saves a version of every changed entry. The others save none for a new entry,
    which only a scan of the live entries finds, by its epoch.
    """
    base = snapshot_view(kv, request.base)
    later = snapshot_view(kv, request.later) if request.later else kv
    start, end = keys.entries_range(request.ino)
    end = max(start, min(end, request.before or end))
    records, before = _take(_saved(kv, request.base, start, end), INODES_MAX)
    if not is_local(request.base):
        live, live_before = _take(kv.scan(before or start, end, reverse=True), ENTRIES_MAX)
        new, new_before = _take((r for r in live if since_of(r[1]) >= request.base), INODES_MAX)
        records, before = records + new, max(before, live_before, new_before)
    names = frozenset(
        slot.name
        for key in dict(records)
        if key >= before
        for slot in {*_slots(base.get(key))} ^ {*_slots(later.get(key))}
    )
    return ChangedEntries(names=names, before=before)


def _saved(kv: Reader, snapshot: int, start: bytes, end: bytes) -> Iterable[_Record]:
    """Yield, backwards, all versions of a key range that snapshots of this one's kind keep."""
    prefix = b"v" if is_local(snapshot) else b"h"
    versions = kv.scan(prefix + start, prefix + end, reverse=True)
    return ((keys.of_version(key)[0], value) for key, value in versions)


def _in_volume(
    scan: _Scan, view: Reader, volume: int, start: bytes, end: bytes
) -> Iterator[_Record]:
    """Yield, backwards, the entry records of one volume's directories.

    Each other directory counts as one empty record at the start of its block of inode numbers. That
    bounds the work, and no cursor shows the number of such a directory or the hash of a name in it.
    """
    directory = int.from_bytes(end[1:9].ljust(8, b"\0"), "big")
    if end.startswith(b"d") and not is_visible(view, directory, volume):
        end = min(end, keys.entries_range(directory)[0])
    visible, skipped, block = 0, 0, b""
    while start < end:
        for key, value in scan(start, end):
            if key < block:
                yield from repeat((block, b""), skipped)
                skipped, block = 0, b""
            directory = keys.number_at(key, 1)
            if directory != visible and not is_visible(view, directory, volume):
                skipped, block = skipped + 1, keys.entries_range(directory - directory % BLOCK)[0]
                end = keys.entries_range(directory)[0]
                break
            visible = directory
            yield key, value
        else:
            return


def _take(records: Iterable[_Record], limit: int) -> tuple[list[_Record], bytes]:
    """Return a batch with all versions of its keys, and its last key if more may follow."""
    records = iter(records)
    batch = list(islice(records, limit))
    if len(batch) < limit:
        return batch, b""
    last = batch[-1][0]
    return [*batch, *takewhile(lambda record: record[0] == last, records)], last


def _naming(records: list[_Record], inos: frozenset[int]) -> set[bytes]:
    """Return the keys of the entry records that refer to one of these inodes."""
    if len(inos) <= NEEDLES_MAX:
        values = b"".join([value for _, value in records])
        if not any(msgspec.msgpack.encode(ino) in values for ino in inos):
            return set()
    return {key for key, value in records for slot in _slots(value) if slot.ino in inos}


def _slots(value: bytes | None) -> tuple[Slot, ...]:
    return ENTRIES.decode(value).slots if value else ()
