"""A read-only view of a metadata shard's records as of a snapshot.

`SnapshotReader` is a `Reader`, so `read`, `pages` and `entries` work on it too. Unversioned records
(sessions, leases, references) appear with their current values; callers never read them from a
snapshot.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator

from cfs.core.api.snapshots import is_local
from cfs.core.errors import FsError
from cfs.core.kv import Reader
from cfs.core.meta import keys, local_snapshots, versions
from cfs.core.meta.records import STATE, since_of


class SnapshotReader:
    """A `Reader` over one snapshot, which must exist for as long as it is being read."""

    def __init__(self, kv: Reader, epoch: int) -> None:
        self._kv = kv
        self._epoch = epoch

    def get(self, key: bytes) -> bytes | None:
        """Return the value that `key` has in the snapshot, or None."""
        value = self._kv.get(key)
        if not versions.is_versioned(key):
            return value
        if value is not None and since_of(value) < self._epoch:
            return value
        start, end = keys.version(key, self._epoch), keys.version(key, versions.EPOCH_MAX)
        for version_key, kept in self._kv.scan(start, end):
            if len(version_key) == len(end):
                return kept if since_of(kept) < self._epoch else None
        return None

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the metadata key-value pairs in a key range as they were in the snapshot.

        The range must lie within one record type.
        """
        if not versions.is_versioned(start):
            yield from self._kv.scan(start, end, reverse=reverse)
            return
        kept = self._kept(start, end, reverse=reverse)
        other = next(kept, None)
        for key, value in self._kv.scan(start, end, reverse=reverse):
            if since_of(value) >= self._epoch:
                continue
            while other is not None and (other[0] > key if reverse else other[0] < key):
                yield other
                other = next(kept, None)
            yield key, value
        while other is not None:
            yield other
            other = next(kept, None)

    def _kept(self, start: bytes, end: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield each key's saved version that was current when the snapshot was taken."""
        candidate: tuple[bytes, bytes] | None = None
        for version_key, value in self._kv.scan(b"h" + start, b"h" + end, reverse=reverse):
            key, until = keys.of_version(version_key)
            if candidate is not None and candidate[0] != key:
                if since_of(candidate[1]) < self._epoch:
                    yield candidate
                candidate = None
            if until >= self._epoch and (reverse or candidate is None):
                candidate = key, value
        if candidate is not None and since_of(candidate[1]) < self._epoch:
            yield candidate


def snapshot_view(kv: Reader, epoch: int) -> Reader:
    """Return a reader for a snapshot. Raises ESTALE if the snapshot does not exist."""
    if is_local(epoch):
        return local_snapshots.View(kv, epoch)
    value = kv.get(keys.STATE)
    if value is None or epoch not in STATE.decode(value).snapshots:
        raise FsError(errno.ESTALE, f"snapshot {epoch} is gone")
    return SnapshotReader(kv, epoch)
