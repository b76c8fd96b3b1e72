"""The fsync journal records that one Raft replica keeps, in memory and in the write-ahead log.

A record is in memory from the moment it is taken, so a collection sees all that may be acknowledged
later. It is dropped when the applied state shows that its journal has ended, and never by age.

Under a grant, the native engine takes records too. Every reader first ends the grants, which moves
their records here, including one that is still being synced.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from cfs.core.api.journal import RECORDS_MAX, JournalId, JournalRecord, RecordKept
from cfs.core.errors import Unavailable
from cfs.core.meta.journal import REPLAY_BYTES_MAX, is_open, is_spent
from cfs.fs.meta.log import granted
from cfs.fs.meta.log.log_writer import LogWriter
from cfs.fs.meta.log.tail import Grant
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.state.state import GroupState
from cfs.net.log import LOG

BYTES_MAX = 6 << 20
"""The limit on fsync journal bytes per replica, so that all its records fit in one RPC frame."""
MEMBER_BYTES_MAX = REPLAY_BYTES_MAX
"""The limit on fsync journal bytes per client on one Raft replica.

It applies per cluster member, so that others have space and each journal fits one replay.

Above either limit, clients fall back to a commit.
"""
GRANT_BYTES = 256 << 10
"""The part of both limits that a grant reserves."""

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
        self._grants: dict[JournalId, tuple[Grant, str]] = {}
        self._serial = max(logged, default=0)
        for serial, record in logged.items():
            self._insert(serial, _Entry(record, "", len(_encode(record))))

    @property
    def is_empty(self) -> bool:
        """Whether there is no record, and the engine may store none."""
        return not (self._entries or self._grants)

    def by_serial(self) -> dict[int, JournalRecord]:
        """Return all fsync journal records by serial number, and end all grants."""
        self.end_grants()
        return {serial: entry.record for serial, entry in self._entries.items()}

    def add(self, record: JournalRecord, member: str) -> None:
        """Add an fsync journal record, which is durable after the next log sync.

        Raises Unavailable if full.
        """
        self._end_grant(record.journal)
        size = len(_encode(record))
        if not self._has_space(member, size):
            self.sweep()
            if not self._has_space(member, size):
                raise Unavailable(f"the journals of group {self._state.group} are full: commit")
        self._serial += 1
        self._insert(self._serial, _Entry(record, member, size))
        self._writer.add(Record(Kind.JOURNAL, self._state.group, (self._serial, record)))

    def grant(
        self, added: JournalRecord, member: str, uri: str, terms: granted.Terms, reply: RecordKept
    ) -> None:
        """Let the engine store the successors of the record just added, if there is space."""
        if not self._has_space(member, GRANT_BYTES):
            return
        grant = Grant(
            group=self._state.group,
            member=uri,
            prefix=granted.prefix_of(added),
            terms=_encode(terms),
            reply=_encode(reply),
            serial=self._serial + 1,
            records_max=RECORDS_MAX,
            bytes_max=GRANT_BYTES,
        )
        self._writer.grant(grant)
        self._grants[added.journal] = grant, member
        self._serial += grant.records_max
        self._bytes[member] += grant.bytes_max

    def end_grants(self) -> None:
        """Take the engine's records, and leave the next record of each journal to Python."""
        while self._grants:
            self._end_grant(next(iter(self._grants)))

    def sweep(self) -> None:
        """Drop the records of fsync journals that are closed, and end all grants."""
        self.end_grants()
        state = self._state
        still_open: dict[JournalId, bool] = {}
        ended = []
        for serial, (record, _, _) in self._entries.items():
            if record.at > state.applied:  # its journal may not have started here yet
                continue
            if record.journal not in still_open:
                still_open[record.journal] = is_open(state, record.journal)
            if not still_open[record.journal] or is_spent(state, record):
                ended.append(serial)
        if ended:
            for serial in ended:
                entry = self._entries.pop(serial)
                self._bytes[entry.member] -= entry.size
            self._bytes = +self._bytes
            self._writer.add(Record(Kind.ENDED, state.group, tuple(ended)))

    def _end_grant(self, name: JournalId) -> None:
        if name not in self._grants:
            return
        grant, member = self._grants.pop(name)
        self._bytes[member] -= grant.bytes_max
        for body in map(granted.decode, self._writer.revoke(grant)):
            if (record := body.record()) is None:
                LOG.warning("journal_record_invalid", member=member, ino=name.ino)
            else:
                self._insert(body.serial, _Entry(record, member, len(_encode(record))))

    def _has_space(self, member: str, size: int) -> bool:
        used = self._bytes
        return used[member] + size <= MEMBER_BYTES_MAX and used.total() + size <= BYTES_MAX

    def _insert(self, serial: int, entry: _Entry) -> None:
        self._entries[serial] = entry
        self._bytes[entry.member] += entry.size
