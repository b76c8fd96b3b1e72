"""The key-value pairs of a disk's index: a store, and the changes that it does not have yet.

A change is *pending*, then *frozen* for a checkpoint, then stored. Reads see all three, and may
come from any thread. `lock` is never held during disk I/O, so the event loop may take it.

The pairs can move to another store while they are in use. The *successor* gets every commit, and a
copy of the other pairs page by page. It has the key `M partial` until it is complete.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from itertools import islice

import lmdb
from sortedcontainers import SortedDict

from cfs.core.errors import CfsError, Corrupt, Unavailable
from cfs.core.kv import Reader, Store, prefix_end
from cfs.fs.kv.sqlite_store import SqliteStore

_PARTIAL = b"Mpartial"


class IndexDamaged(Unavailable):
    """The fragment index is unreadable and is being rebuilt from the logs; retry later."""


class BufferedPairs:
    """A store with buffered changes. Reads block, and raise IndexDamaged."""

    def __init__(self, store: Store) -> None:
        self.damaged = False
        self.lock = threading.Lock()
        self.pending: SortedDict[bytes, bytes | None] = SortedDict()
        """The newest changes, with None for a deletion. Hold `lock` to add some."""
        self.successor: Store | None = None
        self._copied_to = b""
        self._frozen: SortedDict[bytes, bytes | None] = SortedDict()
        self._store = store
        self._commit_lock = threading.Lock()
        if self.get(_PARTIAL) is not None:
            raise self.damage("its conversion was not finished")

    @property
    def unstored(self) -> int:
        """The number of changes that are only in memory."""
        return len(self.pending) + len(self._frozen)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        # A value moves pending -> frozen -> store, so this order never misses it.
        for level in (self.pending, self._frozen):
            if key in level:
                value: bytes | None = level.get(key)
                return value
        store = self._store
        try:
            return store.get(key)
        except (Corrupt, lmdb.Error) as error:
            if store is self._store:
                raise self.damage(error) from error
        return self.get(key)

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each key, or None."""
        with self.lock:
            levels = self._frozen, self.pending
            newer = {key: level[key] for level in levels if level for key in keys if key in level}
        if not isinstance(store := self._store, SqliteStore):
            return [self.get(key) for key in keys]
        try:
            values = store.get_many([key for key in keys if key not in newer]) | newer
        except Corrupt as error:
            raise self.damage(error) from error
        return [values.get(key) for key in keys]

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs with `start <= key < end` in order."""
        with self.lock:
            newer: dict[bytes, bytes | None] = {
                key: level[key]
                for level in (self._frozen, self.pending)
                for key in level.irange(start, end, inclusive=(True, False))
            }
        keys = iter(sorted(newer))
        next_key = next(keys, None)
        for key, value in self._stored(start, end):
            while next_key is not None and next_key < key:
                if (changed := newer[next_key]) is not None:
                    yield next_key, changed
                next_key = next(keys, None)
            if key not in newer:
                yield key, value
        while next_key is not None:
            if (changed := newer[next_key]) is not None:
                yield next_key, changed
            next_key = next(keys, None)

    def present(self, prefix: bytes, segments: Collection[bytes]) -> list[bytes]:
        """Return the segments that have a key under a prefix, and perhaps some that had one."""
        if not segments:
            return []
        start, end = prefix + min(segments), prefix_end(prefix + max(segments))
        with self.lock:
            levels = (self.pending, self._frozen)
            found = {key[1:17] for level in levels for key in level.irange(start, end)}
        store = self._store
        try:
            found.update(segments_in(store, prefix, segments))
        except (Corrupt, lmdb.Error) as error:
            if store is self._store:
                raise self.damage(error) from error
            return self.present(prefix, segments)
        return sorted(found.intersection(segments))

    def freeze(self) -> None:
        """Set the pending changes aside for `commit`."""
        with self.lock:
            if self._frozen:  # an earlier commit failed: the newer values win
                self._frozen.update(self.pending)
            else:
                self._frozen = self.pending
            self.pending = SortedDict()

    def commit(self) -> None:
        """Durably write the frozen changes. They stay frozen on an error."""
        with self._commit_lock:
            if frozen := self._frozen:
                try:
                    self._store.write(frozen.items(), sync=True)
                except (Corrupt, lmdb.Error) as error:
                    raise self.damage(error) from error
                if self.successor is not None:
                    try:
                        self.successor.write(frozen.items(), sync=False)
                    except (CfsError, OSError):
                        self.abandon_copy()
            with self.lock:
                self._frozen = SortedDict()

    def begin_copy(self, successor: Store) -> None:
        """Start to fill an empty store. Call this and the next three between commits."""
        self.successor, self._copied_to = successor, b""
        successor.write([(_PARTIAL, b"")], sync=True)

    def copy(self, limit: int) -> bool:
        """Copy the next pairs to the successor, and return whether it is now complete."""
        assert self.successor is not None
        page = list(islice(self._stored(self._copied_to, b"\xff"), limit))
        if not page:
            self.successor.write([(_PARTIAL, None)], sync=True)
            return True
        self.successor.write(page, sync=False)
        self._copied_to = page[-1][0] + b"\0"
        return False

    def switch(self) -> None:
        """Use the complete successor from now on, and close the former store."""
        assert self.successor is not None
        former, self._store, self.successor = self._store, self.successor, None
        former.close()

    def abandon_copy(self) -> None:
        """Close the successor, if there is one."""
        successor, self.successor = self.successor, None
        if successor is not None:
            successor.close()

    def bytes_used(self) -> int:
        """Return the bytes of disk space that the store occupies."""
        store = self._store
        try:
            return store.bytes_used()
        except OSError:
            if store is self._store:
                raise
        return self.bytes_used()

    def close(self) -> None:
        """Close the store without committing."""
        self.abandon_copy()
        self._store.close()

    def damage(self, reason: object) -> IndexDamaged:
        """Record that the index must be rebuilt, and return the error to raise."""
        self.damaged = True
        return IndexDamaged(f"the fragment index is damaged ({reason}) and is being rebuilt")

    def _stored(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        store = self._store
        try:
            for key, value in store.scan(start, end):
                yield key, value
                start = key + b"\0"
        except (Corrupt, lmdb.Error) as error:
            if store is self._store:
                raise self.damage(error) from error
            yield from self._stored(start, end)  # `switch` has closed the former store


def segments_in(store: Reader, prefix: bytes, segments: Collection[bytes]) -> list[bytes]:
    """Return those of the segments that begin a key after a prefix of one byte.

    Every disk is told of every deleted segment. Each lookup skips to the next segment that this
    disk knows, so a run of ids, as a large file has, costs only the disk's share of it.
    """
    names, found, at = sorted(segments), set(), 0
    end = prefix_end(prefix)
    while at < len(names) and (row := next(store.scan(prefix + names[at], end), None)):
        found.add(row[0][1:17])
        at = bisect_right(names, row[0][1:17], at + 1)
    return [name for name in names if name in found]
