"""The window of the replicated log that is in memory: entries after a compacted base.

Owns the entries from `first_index` to `last_index` and the term of the base just before them.
Invariants: indexes are contiguous, terms never fall, `bytes_size` is the sum over the window.
What is durable, committed or applied is `replica`'s business.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from cfs.core.raft.message import LogEntry
from cfs.core.raft.settings import ENTRY_OVERHEAD_BYTES


def entry_bytes(entry: LogEntry) -> int:
    """Return the size of a Raft log entry for the purpose of byte limits."""
    return len(entry.data) + ENTRY_OVERHEAD_BYTES


class Log:
    """The in-memory part of a Raft log: the entries after the last compacted one.

    That one is at `base_index`; its term is known but the entry is gone.
    """

    __slots__ = ("_entries", "base_index", "base_term", "bytes_size", "last_index", "last_term")

    def __init__(self, base_index: int, base_term: int, entries: Iterable[LogEntry] = ()) -> None:
        self.reset(base_index, base_term)
        self.append(tuple(entries))

    @property
    def first_index(self) -> int:
        """The index of the first Raft log entry in memory or, if there is none, of the next."""
        return self.base_index + 1

    def reset(self, base_index: int, base_term: int) -> None:
        """Empty the in-memory Raft log, so that it continues after the given index and term."""
        self._entries: list[LogEntry] = []
        self.base_index = self.last_index = base_index
        self.base_term = self.last_term = base_term
        self.bytes_size = 0

    def append(self, entries: Sequence[LogEntry]) -> None:
        """Add Raft log entries that follow the last one."""
        last_index, last_term = self.last_index, self.last_term
        size = 0
        for entry in entries:
            assert entry.index == last_index + 1, (entry.index, last_index)
            assert entry.term >= last_term, (entry.term, last_term)
            last_index, last_term = entry.index, entry.term
            size += len(entry.data) + ENTRY_OVERHEAD_BYTES
        self._entries += entries
        self.last_index, self.last_term = last_index, last_term
        self.bytes_size += size

    def truncate(self, index: int) -> None:
        """Remove the Raft log entries from `index` on."""
        assert index > self.base_index, (index, self.base_index)
        position = index - self.base_index - 1
        self.bytes_size -= sum(map(entry_bytes, self._entries[position:]))
        del self._entries[position:]
        self.last_index = self.base_index + len(self._entries)
        self.last_term = self._entries[-1].term if self._entries else self.base_term

    def compact(self, index: int) -> None:
        """Discard the Raft log entries up to `index`.

        Does nothing if they are already compacted.
        """
        if index <= self.base_index:
            return
        term = self.term_at(index)
        assert term is not None, (index, self.last_index)
        count = index - self.base_index
        self.bytes_size -= sum(map(entry_bytes, self._entries[:count]))
        del self._entries[:count]
        self.base_index, self.base_term = index, term

    def term_at(self, index: int) -> int | None:
        """Return the term of the Raft log entry at `index`, or None if it is not in memory.

        The term of the last compacted entry (the base) is known too.
        """
        position = index - self.base_index - 1
        if position >= 0:
            return self._entries[position].term if position < len(self._entries) else None
        return self.base_term if position == -1 else None

    def between(self, start: int, end: int) -> tuple[LogEntry, ...]:
        """Return the Raft log entries with `start <= index < end`, which must all be in memory."""
        assert start > self.base_index, (start, self.base_index)
        first = self.base_index + 1
        return tuple(self._entries[start - first : end - first])

    def batch(self, start: int, bytes_max: int) -> tuple[tuple[LogEntry, ...], int]:
        """Return Raft log entries from `start` up to a byte limit, and their total size.

        At least one entry is returned.
        """
        position = start - self.base_index - 1
        assert position >= 0, (start, self.base_index)
        end, size, entries = position, 0, self._entries
        while end < len(entries):
            grown = size + len(entries[end].data) + ENTRY_OVERHEAD_BYTES
            if grown > bytes_max and end > position:
                break
            size = grown
            end += 1
        return tuple(entries[position:end]), size

    def conflict(self, entries: Sequence[LogEntry]) -> int | None:
        """Return the index of the first given entry that the Raft log lacks or conflicts with.

        An entry conflicts if it has another term.
        """
        for entry in entries:
            if self.term_at(entry.index) != entry.term:
                return entry.index
        return None

    def last_at_most(self, index: int, term: int) -> tuple[int, int]:
        """Return the last Raft log position whose index and term are at most the given ones.

        This is used to resolve a conflict.

        It is the last `(index, term)` at which two logs may still match.

        Never goes below the base: what is there is committed or unknown.
        """
        index = min(index, self.last_index)
        while index > self.base_index:
            entry_term = self._entries[index - self.base_index - 1].term
            if entry_term <= term:
                return index, entry_term
            index -= 1
        return self.base_index, self.base_term

    def tail_start(self, index: int, bytes_max: int) -> int:
        """Return the start of the longest run of Raft entries up to `index` within a byte limit."""
        size = 0
        position = min(index, self.last_index) - self.base_index - 1
        while position >= 0:
            size += entry_bytes(self._entries[position])
            if size > bytes_max:
                break
            position -= 1
        return self.base_index + position + 2

    def is_current(self, last_index: int, last_term: int) -> bool:
        """Return whether a Raft log with this last entry is at least as up to date as this one."""
        return (last_term, last_index) >= (self.last_term, self.last_index)
