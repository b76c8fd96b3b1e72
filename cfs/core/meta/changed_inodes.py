"""Finds the inodes that have changed since a snapshot, and their names, for `cfs snapshot diff`."""

from __future__ import annotations

import heapq
import stat
from itertools import islice, takewhile

from msgspec.structs import replace

from cfs.core.api.snapshots import LOCAL, Changed, FindNames, FoundNames, GetChanged, is_local
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import keys, read
from cfs.core.meta.history import snapshot_view
from cfs.core.meta.records import ENTRIES
from cfs.core.meta.snapshot_records import changed_keys
from cfs.core.meta.versions import EPOCH_MAX

INODES_MAX = 512
ENTRIES_MAX = 4096
"""The limits of one request, which keep the shard leader responsive."""


def changed(kv: Reader, request: GetChanged) -> Changed:
    """Return the next inodes with a saved version, or with changes that a client may hold."""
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
    directories, files = [], {}
    for ino in inos:
        old, new = read.inode(base, ino), read.inode(later, ino)
        if old is None or new is None or not old.nlink or not new.nlink:
            continue
        only_read = replace(old, atime_ns=new.atime_ns, version=new.version, hlc=new.hlc) == new
        if only_read and (request.later or read.write_lease(kv, ino) is None):
            continue
        if stat.S_ISDIR(old.mode):
            directories.append(ino)
        else:
            files[ino] = old.nlink
    after = inos[-1] if len(inos) == INODES_MAX else 0
    return Changed(directories=tuple(directories), files=files, after=after)


def find_names(kv: Reader, request: FindNames) -> FoundNames:
    """Search directory entries for inodes. Only directories know their parent."""
    view, end = snapshot_view(kv, request.snapshot), min(request.before, prefix_end(b"d"))
    prefix = b"v" if is_local(request.snapshot) else b"h"
    versions = kv.scan(prefix + b"d", prefix + end, reverse=True)
    saved = ((keys.of_version(key)[0], value) for key, value in versions)
    both = heapq.merge(saved, kv.scan(b"d", end, reverse=True), reverse=True)
    entries: list[tuple[int, int, bytes]] = []
    limit = min(request.limit, ENTRIES_MAX)

    def matches(key: bytes, value: bytes | None) -> list[tuple[int, int, bytes]]:
        slots = ENTRIES.decode(value).slots if value else ()
        return [(s.ino, keys.number_at(key, 1), s.name) for s in slots if s.ino in request.inos]

    previous = b""
    for count, (key, value) in enumerate(both):
        if count >= limit and key != previous:
            return FoundNames(entries=tuple(entries), before=previous)
        if matches(key, value):  # some version of the entry matches, so look up the right one
            entries += matches(key, view.get(key))
        previous = key
    return FoundNames(entries=tuple(entries), before=b"")
