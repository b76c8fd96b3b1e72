"""Site-local snapshots, which exist at one site only and are never changed by replication.

Ordinary snapshots (`versions`) live in the replicated records, so the primary decides about them at
both sites. Local snapshots are an undo log beneath those records. Whatever changes an inode, an
entry, a page, an extended attribute or inline data (a client, or a recovery point from the other
site) first saves the old value, once for each local snapshot:

    v key until4    the value of `key` in the snapshots after its previous version, up to `until`;
                    empty if the key did not exist
    j until4 key    index for deleting a snapshot
    M               the numbers of the local snapshots

A snapshot reads the first version at or after its own number, and the live record if there is none.
The epochs inside the values are the primary's and play no part, so a local snapshot outlasts a
change of roles, and a full resynchronization with a site whose history has diverged.

The segments that a saved page names are counted in `keys.KEPT` buckets, like those of ordinary
snapshots. That keeps the garbage collector away, and leads compaction and re-encryption to it.
"""

from __future__ import annotations

import errno
import heapq
import itertools
from bisect import bisect_left
from collections.abc import Iterator
from typing import TYPE_CHECKING

from cfs.core.api.snapshots import LOCAL
from cfs.core.errors import FsError, Refused
from cfs.core.kv import Reader, prefix_end
from cfs.core.meta import key_floors, keys, versions
from cfs.core.meta.records import INLINE, LOCAL_SNAPSHOTS, PRESENT, LocalSnapshots, Present
from cfs.core.meta.results import Done, Scanned
from cfs.core.meta.snapshot_commands import DropLocalSnapshot, PurgeRetired, TakeLocalSnapshot

if TYPE_CHECKING:
    from cfs.core.meta.draft import Draft

STEP_RECORDS = 512
"""The number of old record versions that one Raft log entry scans during snapshot cleanup."""
_ABSENT = b""
_END = versions.EPOCH_MAX + 1
_SAVED = frozenset(b"idexb")


def read(kv: Reader) -> LocalSnapshots:
    """Return a metadata shard's list of site-local (unreplicated) snapshots."""
    value = kv.get(keys.LOCAL_SNAPSHOTS)
    return LocalSnapshots() if value is None else LOCAL_SNAPSHOTS.decode(value)


def save(draft: Draft, key: bytes, *, removed: bool) -> None:
    """Preserve a metadata record's current value for site-local (unreplicated) snapshots.

    Call this before changing or removing the record.
    """
    local, kv = draft.local, draft.kv
    if not local.numbers or key[0] not in _SAVED:
        return
    newest = local.numbers[-1]
    saved = _saved_since(kv, key, local)
    if saved:
        (version, value), *later = saved
        if removed and value == _ABSENT and not later:  # temporary files leave nothing behind
            _remove(draft, version, value)
        return
    old = kv.get(key)
    if old is None and removed:
        return
    version = keys.local_version(key, newest)
    kv.put(version, old or _ABSENT)
    kv.put(keys.local_version_index(newest, key), PRESENT.encode(Present(draft.now), 0))
    if old is not None and version.startswith(keys.KEPT_PAGES):
        draft.refer_page(version, old, 1)


def shows_live(kv: Reader, key: bytes, local: LocalSnapshots) -> bool:
    """Return whether a site-local snapshot still shares a metadata record's current value."""
    return bool(local.numbers) and not _saved_since(kv, key, local)


def saved_inline(kv: Reader, ino: int, inline_id: int) -> bytes | None:
    """Return inline file data that is deleted but preserved for site-local snapshots, or None."""
    return next((value for _, value in _versions(kv, keys.inline(ino, inline_id)) if value), None)


def take(draft: Draft, command: TakeLocalSnapshot) -> Done:
    """Take a site-local (unreplicated) snapshot of a metadata shard.

    Raises Refused if it is late or a recovery point is being applied.
    """
    number, local = command.epoch - LOCAL, draft.local
    if number in local.numbers:
        return Done()
    if not local.highest < number < _END:
        raise Refused(f"local snapshot {number} comes too late: the shard is at {local.highest}")
    if draft.kv.get(keys.SHOWING) is not None:
        raise Refused("the shard is switching to a new recovery point; try again")
    _write(draft, LocalSnapshots(numbers=(*local.numbers, number), highest=number))
    return Done()


def drop(draft: Draft, command: DropLocalSnapshot) -> Scanned:
    """Delete a site-local snapshot, and a batch of old record versions that only it needed."""
    number, kv = command.epoch - LOCAL, draft.kv
    if not 0 < number < _END:
        raise Refused(f"{command.epoch} is not the epoch of a local snapshot")
    left = tuple(other for other in draft.local.numbers if other != number)
    _write(draft, LocalSnapshots(numbers=left, highest=max(draft.local.highest, number)))
    newer = next((other for other in left if other > number), _END)
    start = command.after + b"\0" if command.after else keys.local_version_index(number, b"")
    index = kv.scan(start, keys.local_version_index(newer, b""))
    batch = [key for key, _ in itertools.islice(index, STEP_RECORDS)]
    removed = 0
    for entry in batch:
        until, key = keys.epoch_at(entry, 1), entry[5:]
        if not _needed(kv, key, until, left):
            version = keys.local_version(key, until)
            _remove(draft, version, kv.get(version) or _ABSENT)
            removed += 1
    return Scanned(changed=removed, after=batch[-1] if len(batch) == STEP_RECORDS else b"")


def purge_retired(draft: Draft, command: PurgeRetired) -> Scanned:
    """Erase from site-local snapshots a batch of inline file data encrypted with retired keys."""
    start = command.after + b"\0" if command.after else b"vb"
    batch = list(itertools.islice(draft.kv.scan(start, prefix_end(b"vb")), STEP_RECORDS))
    retired = [
        key
        for key, value in batch
        if value and key_floors.is_retired(draft, draft.state, INLINE.decode(value).key_version)
    ]
    for key in retired:
        draft.kv.put(key, _ABSENT)
    return Scanned(changed=len(retired), after=batch[-1][0] if len(batch) == STEP_RECORDS else b"")


class View:
    """A read-only key-value view of one site-local snapshot.

    Raises ESTALE if the snapshot does not exist.
    """

    def __init__(self, kv: Reader, epoch: int) -> None:
        self._kv = kv
        self._number = epoch - LOCAL
        if self._number not in read(kv).numbers:
            raise FsError(errno.ESTALE, f"local snapshot {self._number} is gone")

    def get(self, key: bytes) -> bytes | None:
        """Return the value that `key` has in the snapshot, or None."""
        if key[0] in _SAVED:
            for _, value in _versions(self._kv, key, self._number):
                return value or None
        return self._kv.get(key)

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the metadata key-value pairs in a key range as they were in the snapshot.

        The range must lie within one record type.
        """
        live = self._kv.scan(start, end, reverse=reverse)
        both = heapq.merge(
            self._saved(start, end, reverse=reverse), live, key=_key, reverse=reverse
        )
        for key, group in itertools.groupby(both, _key):
            _, value = next(group)  # the merge is stable, so a saved value comes first
            if value:
                yield key, value

    def _saved(self, start: bytes, end: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield the snapshot's value of each metadata key in a range that has changed since."""
        batch = self._kv.scan(b"v" + start, b"v" + end, reverse=reverse)
        for key, group in itertools.groupby(batch, lambda pair: keys.of_version(pair[0])[0]):
            later = [pair for pair in group if keys.of_version(pair[0])[1] >= self._number]
            if later:
                yield key, min(later)[1]


def _key(pair: tuple[bytes, bytes]) -> bytes:
    return pair[0]


def _versions(
    kv: Reader, key: bytes, first: int = 0, stop: int = _END, *, reverse: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Yield a key's old versions for a range of site-local snapshot numbers.

    Their `until` lies in `[first, stop)`.
    """
    start, end = keys.local_version(key, first), keys.local_version(key, stop)
    return (pair for pair in kv.scan(start, end, reverse=reverse) if len(pair[0]) == len(start))


def _saved_since(kv: Reader, key: bytes, local: LocalSnapshots) -> list[tuple[bytes, bytes]]:
    """List a metadata record's old values preserved since the newest site-local snapshot."""
    newest = local.numbers[-1]
    if newest != local.highest:
        return list(_versions(kv, key, newest))
    version = keys.local_version(key, newest)  # the usual case needs no scan
    value = kv.get(version)
    return [] if value is None else [(version, value)]


def _needed(kv: Reader, key: bytes, until: int, numbers: tuple[int, ...]) -> bool:
    """Return whether any given site-local snapshot needs this old value of a metadata record."""
    before = next(_versions(kv, key, 0, until, reverse=True), None)
    position = bisect_left(numbers, keys.of_version(before[0])[1] + 1 if before else 0)
    return position < len(numbers) and numbers[position] <= until


def _remove(draft: Draft, version: bytes, value: bytes) -> None:
    key, until = keys.of_version(version)
    draft.kv.delete(version)
    draft.kv.delete(keys.local_version_index(until, key))
    if value and version.startswith(keys.KEPT_PAGES):
        draft.refer_page(version, value, -1)


def _write(draft: Draft, local: LocalSnapshots) -> None:
    draft.local = local
    draft.kv.put(keys.LOCAL_SNAPSHOTS, LOCAL_SNAPSHOTS.encode(local, 0))
