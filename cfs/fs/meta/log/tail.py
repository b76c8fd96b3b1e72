"""The interface through which the native engine appends journal records to the write-ahead log.

The engine needs a *grant* for the record's journal, and the log's *tail*, which is lent to it
between two of Python's batches. It writes one record at a time, as a batch of its own, over zeroes
that are already on the disk. Any other record goes to Python, and so joins a group commit.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from cfs.fs.disk.port import File


class Grant(NamedTuple):
    """Permission to store further records of one journal."""

    group: int
    member: str
    """The URI of the only member that may send them."""
    prefix: bytes
    """The bytes with which each encoded record must begin. The engine reads no others."""
    terms: bytes
    """The encoded `granted.Terms`, which are stored with each record."""
    reply: bytes
    serial: int
    """The serial number of the first record."""
    records_max: int
    bytes_max: int
    """The limit on the bodies of the log records."""


class Tail(NamedTuple):
    """The position and number of the log's next batch, and the end of the zeroes there."""

    sequence: int
    offset: int
    batch: int
    end: int


Reclaimed = tuple[int, list[tuple[int, bytes]], int]
"""The end of the durable batches, the group and body of the record in each, and an errno or 0.

After an error, further bytes may follow. ENOSPC comes only from a write, and never from a sync.
"""


class JournalStore(Protocol):
    """Acknowledges granted records once it has synced them. Only `reclaim` blocks."""

    def grant(self, grant: Grant) -> None:
        """Begin a grant. Its journal must have no other."""
        ...

    def revoke(self, group: int, prefix: bytes) -> list[bytes]:
        """End a grant, and return the body of every record that was or may yet be acknowledged."""
        ...

    def lend(self, file: File, tail: Tail) -> None:
        """Allow writes to a segment, until `recall`, `reclaim` or the first error."""
        ...

    def recall(self) -> bool:
        """Let no further write begin, and return whether none is in progress."""
        ...

    def reclaim(self) -> Reclaimed:
        """Take the tail back, after the write in progress."""
        ...
