"""Old versions of records, kept for as long as a snapshot needs them.

A stored value carries the epoch at which it became current (`since`). The snapshot of epoch E
consists of every value with `since < E`, so taking it only raises the shard's epoch. The first
later change to such a value saves it:

    h key until4      the value of `key` for the snapshots in (since, until]
    H until4 key      an index by `until`, scanned when a snapshot is deleted
    N inline8 ino8    the number of extents in saved pages that refer to an inline chunk
    g epoch4          a deleted snapshot whose versions are still to be trimmed

Inodes, directory entries, pages and extended attributes are versioned. The segments of a saved
("kept") page stay referenced, in separate buckets (`keys.KEPT`), so reference counts include
snapshots. Inline chunks are never copied: they stay while any live or saved page refers to them.

Versions that no snapshot needs are removed incrementally, a few with every log entry.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left
from typing import TYPE_CHECKING

from cfs.core.errors import Refused
from cfs.core.kv import prefix_end
from cfs.core.meta import keys
from cfs.core.meta.records import (
    PAGE,
    PRESENT,
    TRIM,
    Present,
    Trim,
    since_of,
)

if TYPE_CHECKING:
    from cfs.core.meta.draft import Draft

EPOCH_MAX = (1 << 24) - 1
"""The highest possible snapshot epoch.

Its zero first byte keeps one key's versions adjacent.
"""
SNAPSHOTS_MAX = 1024
STEP_VERSIONS = 64
"""The number of old record versions that snapshot cleanup checks per Raft log entry.

Unneeded ones are removed.
"""
_PAGE = ord("e")
_VERSIONED = frozenset(b"idex")


def is_versioned(key: bytes) -> bool:
    """Return whether snapshots preserve old values of the metadata record with this key."""
    return key[0] in _VERSIONED


def keep(draft: Draft, key: bytes) -> None:
    """Preserve a metadata record's current value if a snapshot needs it (copy-on-write).

    Call this before changing or removing the record.
    """
    state = draft.state
    old = draft.kv.get(key)
    if old is None or since_of(old) >= state.snapshots[-1]:
        return
    draft.kv.put(keys.version(key, state.epoch), old)
    ended = PRESENT.encode(Present(draft.now), state.epoch)
    draft.kv.put(keys.version_ended(state.epoch, key), ended)
    state.versions += 1
    if key[0] == _PAGE:
        _refer(draft, key, old, 1)


def take(draft: Draft, epoch: int) -> None:
    """Take the snapshot `epoch` of the metadata shard's current state. Raises Refused."""
    state = draft.state
    if epoch in state.snapshots:
        return
    if not state.epoch < epoch <= EPOCH_MAX:
        raise Refused(f"snapshot {epoch} comes too late: the shard is at epoch {state.epoch}")
    if len(state.snapshots) >= SNAPSHOTS_MAX:
        raise Refused(f"the limit of {SNAPSHOTS_MAX} snapshots is reached: delete some")
    state.epoch = epoch
    state.snapshots = (*state.snapshots, epoch)


def drop(draft: Draft, epoch: int) -> None:
    """Delete a metadata shard's snapshot or, if not taken yet, prevent it from being taken.

    Its old record versions are trimmed later.
    """
    state = draft.state
    state.epoch = max(state.epoch, min(epoch, EPOCH_MAX))
    if epoch not in state.snapshots:
        return
    position = bisect_left(state.snapshots, epoch)
    newer = state.snapshots[position + 1 :]
    end = newer[0] if newer else state.epoch + 1
    state.snapshots = state.snapshots[:position] + newer
    draft.put(keys.trim(epoch), TRIM.encode(Trim(end, b""), state.epoch))
    state.trims += 1


def step(draft: Draft) -> None:
    """Remove a batch of the old metadata versions that only a deleted snapshot needed.

    This runs after every Raft log entry.
    """
    state = draft.state
    if not state.trims:
        return
    job, value = next(draft.kv.scan(b"g", prefix_end(b"g")))
    trim = TRIM.decode(value)
    start = trim.after + b"\0" if trim.after else keys.version_ended(keys.epoch_at(job, 1), b"")
    end = keys.version_ended(trim.end, b"")
    batch = list(itertools.islice(draft.kv.scan(start, end), STEP_VERSIONS))
    for index, _ in batch:
        until, key = keys.epoch_at(index, 1), index[5:]
        version = draft.kv.get(keys.version(key, until))
        assert version is not None
        if needed(state.snapshots, since_of(version), until):
            continue
        draft.delete(keys.version(key, until))
        draft.delete(index)
        state.versions -= 1
        if key[0] == _PAGE:
            _refer(draft, key, version, -1)
    if len(batch) < STEP_VERSIONS:
        draft.delete(job)
        state.trims -= 1
    else:
        draft.put(job, TRIM.encode(Trim(trim.end, batch[-1][0]), state.epoch))
    draft.commit(changed=False)


def needed(snapshots: tuple[int, ...], since: int, until: int) -> bool:
    """Return whether any of these sorted snapshot epochs lies in `(since, until]`."""
    position = bisect_left(snapshots, since + 1)
    return position < len(snapshots) and snapshots[position] <= until


def _refer(draft: Draft, key: bytes, page: bytes, sign: int) -> None:
    ino, offset = keys.number_at(key, 1), keys.number_at(key, 9)
    decoded = PAGE.decode(page)
    for tile in decoded.tiles:
        if tile.kind == 1:
            bucket = keys.KEPT | offset >> keys.BUCKET_SHIFT
            draft.refer(decoded.segments[tile.ref].segment, ino, bucket, sign)
        elif tile.kind:
            draft.keep_inline(tile.inline_id, ino, sign)
        offset += tile.length
