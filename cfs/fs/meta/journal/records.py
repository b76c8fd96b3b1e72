"""The fsync journal records that one Raft replica keeps, in memory and in the write-ahead log.

A record is in memory from the moment it is taken, so a collection sees all that may be acknowledged
later. It is dropped when the applied state shows that its journal has ended, and never by age.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from cfs.core.api.journal import JournalId, JournalRecord
from cfs.core.errors import Unavailable
from cfs.core.meta.journal import REPLAY_BYTES_MAX, is_open
from cfs.fs.meta.log.log_writer import LogWriter
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.state.state import GroupState

BYTES_MAX = 6 << 20
"""The limit on fsync journal bytes per replica, so that all its records fit in one RPC frame."""
MEMBER_BYTES_MAX = REPLAY_BYTES_MAX
"""The limit on fsync journal bytes per client on one Raft replica.

It applies per cluster member, so that others have space and each journal fits one replay.

Above either limit, clients fall back to a commit.
"""

_encode = msgspec.msgpack.Encoder().encode


class _Entry(NamedTuple):
    record: JournalRecord
    member: str
    size: int


class Records:
    """The fsync journal records that one Raft replica holds.

    `logged` has those recovered from the log, by serial.
    """

    def __init__(
        self, state: GroupState, writer: LogWriter, logged: Mapping[int, JournalRecord]
    ) -> None:
        self._state = state
        self._writer = writer
        self._entries: dict[int, _Entry] = {}
        self._bytes: Counter[str] = Counter()
        """The fsync journal bytes in use, by cluster member."""
        self._serial = max(logged, default=0)
        for serial, record in logged.items():
            self._insert(serial, _Entry(record, "", len(_encode(record))))

    def by_serial(self) -> dict[int, JournalRecord]:
        """Return all fsync journal records by serial number."""
        return {serial: entry.record for serial, entry in self._entries.items()}

    def add(self, record: JournalRecord, member: str) -> None:
        """Add an fsync journal record, which is durable after the next log sync.

        Raises Unavailable if full.
        """
        size = len(_encode(record))
        if not self._has_space(member, size):
            self.sweep()
            if not self._has_space(member, size):
                raise Unavailable(f"the journals of group {self._state.group} are full: commit")
        self._serial += 1
        self._insert(self._serial, _Entry(record, member, size))
        self._writer.add(Record(Kind.JOURNAL, self._state.group, (self._serial, record)))

    def sweep(self) -> None:
        """Drop the records of fsync journals that are closed."""
        state = self._state
        still_open: dict[JournalId, bool] = {}
        ended = []
        for serial, (record, _, _) in self._entries.items():
            if record.at > state.applied:  # its journal may not have started here yet
                continue
            if record.journal not in still_open:
                still_open[record.journal] = is_open(state, record.journal)
            if not still_open[record.journal]:
                ended.append(serial)
        if ended:
            for serial in ended:
                entry = self._entries.pop(serial)
                self._bytes[entry.member] -= entry.size
            self._bytes = +self._bytes
            self._writer.add(Record(Kind.ENDED, state.group, tuple(ended)))

    def _has_space(self, member: str, size: int) -> bool:
        used = self._bytes
        return used[member] + size <= MEMBER_BYTES_MAX and used.total() + size <= BYTES_MAX

    def _insert(self, serial: int, entry: _Entry) -> None:
        self._entries[serial] = entry
        self._bytes[entry.member] += entry.size
