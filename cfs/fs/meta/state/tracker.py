"""Tracks which keys changed between recovery points, for incremental site replication.

Changed keys form a log of numbered runs (`key_set`), and a mark is a position in that log. A mark
is also a Raft entry, so every replica tracks the same keys, and the next leader can continue.
Values as of the mark are read from an LMDB view later. Until that view is open, overwritten values
are kept here (`before`).

Nothing is tracked before the first mark. Forgetting a mark is always safe: it causes a full copy.

From feature level 5, each flush stores the tracker in the same transaction as the changes that it
describes. Its keys follow `TRACKER_PREFIX` in the group's slot, so Raft snapshots carry them:

    h             u8 version, msgpack [applied index, state digest, [[mark, run], ...], next run]
    r, u64 run    a run; the one numbered `next run` is still growing

A stored tracker is used only if it is complete, and has the index and digest of the stored state.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from cfs.core.formats import Format
from cfs.core.levels import SITE_RESUME
from cfs.core.meta.secondary import SHARED
from cfs.fs.meta.state import key_set
from cfs.fs.meta.state.group_record import TRACKER_PREFIX
from cfs.fs.meta.state.overlay import Changes

_FORMAT = Format(
    "the keys changed since a recovery point", "the other site gets a full copy", (SITE_RESUME,)
)
KEYS_MAX = 1 << 24
"""The maximum number of changed keys tracked for incremental site replication.

That is some 100 MiB, or three million new files.
"""
RUNS_MAX = 1 << 16
"""Limits the short runs that marks leave behind when the secondary never fetches them."""
RUN_BYTES = 48 << 10
"""The size of a run before compression. Each flush rewrites the run that is still growing."""
MARKS_MAX = 64
HEADER_KEY = TRACKER_PREFIX + b"h"

_Header = tuple[int, bytes, list[tuple[int, int]], int]


class Tracker:
    """Tracks one Raft group's changed keys between replication recovery points."""

    def __init__(self) -> None:
        self._marks: dict[int, int] = {}
        """The number of the first run after each mark, oldest mark first."""
        self._runs: dict[int, bytes] = {}
        self._first_run = self._next_run = self._key_count = 0
        self._open: set[bytes] = set()
        self._open_bytes = 0
        self._saved = range(0)
        """The numbers of the stored runs. The last one was still growing."""
        self._open_saved = False
        self._obsolete: list[bytes] = []
        self.before: Changes | None = None
        """Each changed record's value at the latest mark; None if unknown or no longer needed."""
        self.latest = 0

    @property
    def oldest(self) -> int:
        """The oldest mark that is tracked, or 0 if nothing is."""
        return next(iter(self._marks), 0)

    def mark(self, number: int) -> None:
        """Start tracking changed keys from a new, numbered replication recovery point.

        A number that is retried, because some shard failed, moves to here.
        """
        self._close_run()
        self._marks.pop(number, None)
        if len(self._marks) >= MARKS_MAX:  # the other site has one of the oldest or of the newest
            del self._marks[list(self._marks)[MARKS_MAX // 2]]
        self._marks[number] = self._next_run
        self.before = {}
        self.latest = number
        self._trim()

    def changed(self, key: bytes, old: bytes | None) -> None:
        """Record a changed metadata key and its old value, for incremental site replication."""
        if not self._marks or key[0] not in SHARED:
            return
        if self.before is not None and key not in self.before:
            self.before[key] = old
        if key in self._open:
            return
        self._open.add(key)
        self._open_bytes += len(key) + 2
        self._open_saved = False
        if self._open_bytes >= RUN_BYTES or self._key_count + len(self._open) > KEYS_MAX:
            self._close_run()
            self._trim()

    def release(self, oldest: int) -> None:
        """Forget the marks before `oldest`, if that one is known."""
        while oldest in self._marks and self.oldest != oldest:
            del self._marks[self.oldest]
        self._trim()

    def between(self, first: int, last: int) -> Iterator[bytes] | None:
        """Return the keys that changed between two marks, in order, or None if they are unknown.

        Older marks are dropped: the caller has everything before `first`, or gets a full copy.
        Another thread may consume the result.
        """
        marks = list(self._marks)
        tracked = first in marks and last in marks and marks.index(first) <= marks.index(last)
        self.release(first if tracked else last)
        if not tracked:
            return None
        for number in marks[marks.index(first) + 1 : marks.index(last)]:  # never fetched
            del self._marks[number]
        return key_set.union([self._runs[n] for n in range(self._marks[first], self._marks[last])])

    def save(self, applied: int, digest: bytes) -> Changes:
        """Return the writes that bring the stored tracker up to date. None of them may be lost."""
        saved = self._saved
        writes: Changes = dict.fromkeys(self._obsolete)
        self._obsolete = []
        for number in range(saved.start, min(saved.stop, self._first_run)):
            writes[_run_key(number)] = None
        for number in range(max(saved.stop - 1, self._first_run), self._next_run):
            writes[_run_key(number)] = self._runs[number]
        if not self._open_saved:
            writes[_run_key(self._next_run)] = key_set.pack(self._open)
        header = applied, digest, list(self._marks.items()), self._next_run
        writes[HEADER_KEY] = bytes([_FORMAT.version]) + msgspec.msgpack.encode(header)
        self._saved, self._open_saved = range(self._first_run, self._next_run + 1), True
        return writes

    @classmethod
    def load(cls, stored: dict[bytes, bytes], applied: int, digest: bytes) -> Tracker:
        """Rebuild a tracker from its stored records. If they are unusable, it has no marks."""
        tracker = cls()
        if not tracker._restore(stored, applied, digest):
            tracker._obsolete = list(stored)
        return tracker

    def _restore(self, stored: dict[bytes, bytes], applied: int, digest: bytes) -> bool:
        header = stored.get(HEADER_KEY)
        if not header or header[0] != _FORMAT.version:
            return False
        index, saved_digest, marks, next_run = msgspec.msgpack.decode(header[1:], type=_Header)
        numbers = range(marks[0][1] if marks else next_run, next_run + 1)
        complete = all(_run_key(number) in stored for number in numbers)
        if not complete or (index, saved_digest) != (applied, digest):
            return False
        self._marks, self._saved = dict(marks), numbers
        self._first_run, self._next_run = numbers.start, next_run
        self._runs = {number: stored[_run_key(number)] for number in numbers}
        self._open = set(key_set.unpack(self._runs.pop(next_run)))
        self._open_bytes = sum(len(key) + 2 for key in self._open)
        self._key_count = sum(map(key_set.count, self._runs.values()))
        return True

    def _close_run(self) -> None:
        if self._open:
            self._runs[self._next_run] = key_set.pack(self._open)
            self._next_run += 1
            self._key_count += len(self._open)
            self._open, self._open_bytes, self._open_saved = set(), 0, False

    def _trim(self) -> None:
        """Drop the runs that no mark needs, and the oldest marks while a limit is exceeded."""
        while True:
            needed = self._marks.get(self.oldest, self._next_run)
            for number in range(self._first_run, needed):
                self._key_count -= key_set.count(self._runs.pop(number))
            self._first_run = needed
            if self._key_count <= KEYS_MAX and len(self._runs) <= RUNS_MAX:
                break
            del self._marks[self.oldest]
        if not self._marks:
            self.before, self.latest = None, 0


def _run_key(number: int) -> bytes:
    return TRACKER_PREFIX + b"r" + number.to_bytes(8, "big")
