"""Journal records that the native engine has stored without decoding them.

They get their checks when they are read, at the end of their grant and at each start. A record that
fails counts as never received. No correct client sends one, and it harms only its own journal.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from cfs.core.api.journal import JournalRecord
from cfs.core.errors import CfsError
from cfs.core.formats import UNREADABLE
from cfs.core.ids import ALL_VOLUMES
from cfs.core.meta import journal, volumes

_decode_record = msgspec.msgpack.Decoder(JournalRecord).decode


class Terms(NamedTuple):
    """The volume of a grant's member, and the highest `JournalRecord.at` that it may send."""

    volume: int
    at_max: int


class Granted(NamedTuple):
    """The body of a GRANTED record of the write-ahead log."""

    serial: int
    terms: Terms
    message: bytes

    def record(self) -> JournalRecord | None:
        """Decode the client's message; return None if Python would have refused it."""
        try:
            record = _decode_record(self.message)
            check(record, self.terms.volume)
        except (CfsError, *UNREADABLE):
            return None
        return record if record.at <= self.terms.at_max else None


decode = msgspec.msgpack.Decoder(Granted).decode


def check(record: JournalRecord, volume: int) -> None:
    """Raise Malformed or FsError unless a member of `volume` may send a record's contents."""
    journal.check(record)
    # A record takes effect only under its session's WRITE lease, which confines its inode.
    if volume != ALL_VOLUMES:
        volumes.check_extents(volume, record.commit.extents)


def prefix_of(record: JournalRecord) -> bytes:
    """Return the start of an encoded record: the array's header, and the name of its journal."""
    return msgspec.msgpack.encode(record)[:1] + msgspec.msgpack.encode(record.journal)
