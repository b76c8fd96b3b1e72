"""Lets the native engine serve a burst of small writes and fsyncs of one file.

Python opens the journal and finds a quorum with its first record. It then grants the engine the
journal's remaining space, having made the checks of `write` and `fsync` for all of it. The engine
acknowledges an fsync only if the same replicas give the same acknowledgements again, so the rule in
`journal.majority` holds for its records too.

A burst is one synchronous call, and its writes are applied to the file before any other task runs.
No recall, timer or reader can therefore see a state in between. The price is that the event loop
stops for a few milliseconds, so bursts are for a client that has nothing else to do.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.journal import RECORDS_MAX
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.meta.files import SIZE_MAX
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.journal import Journal
from cfs.fs.client.contents import Contents
from cfs.fs.client.handles import Handle
from cfs.fs.client.journal_links import JournalLinks
from cfs.net.boot_clock import boot_time_s
from cfs.net.log import LOG

if TYPE_CHECKING:
    import cfs_engine

DURATION_S = 0.010
"""How long a burst accepts writes."""
IDLE_S = 0.001
"""How long a burst waits for the next request."""
TIMEOUT_S = 0.020
"""How long a burst waits for the replicas. After that, Python commits the data."""
SINGLE_S = 0.003
"""A burst of a single record is worthwhile if it stops the event loop for at most this long."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.005, 10.0
"""The pause after a burst that was not worthwhile, which doubles until one is."""


class Grant(msgspec.Struct, frozen=True, kw_only=True):
    """The limits of one burst."""

    journal: bytes
    """The encoded `JournalId`; `number` and `at` are those of the next `JournalRecord`."""
    number: int
    at: int
    ino: int
    key_version: int
    fh: int
    may_append: bool
    """Whether writes with O_APPEND are served. Those through the page cache need Python."""
    may_cache: bool
    """Whether other writes through the page cache are served. A page that was read may be old."""
    size: int
    dirty: tuple[int, bytes, int] | None = None
    """The offset, data and time of the earlier writes with which the first record begins."""
    records_max: int
    bytes_max: int
    """The limit on the bytes written, and on the growth of the file."""
    record_bytes_max: int
    now_ns: int
    lease_until_s: float
    """No request is accepted from this time on, as given by `boot_time_s`."""
    duration_s: float = DURATION_S
    idle_s: float = IDLE_S
    timeout_s: float = TIMEOUT_S


class Bursts:
    """Decides when the engine serves one client's fsyncs."""

    def __init__(
        self, contents: Contents, trust: cfs_engine.Trust, cipher: Callable[[], ChunkCipher]
    ) -> None:
        self._contents = contents
        self._client = contents.client
        self._cipher = cipher
        self._links = JournalLinks(self._client, trust)
        self._client.router.send_record = self._links.send
        self._pause_s = PAUSE_S_MIN
        self._resume_at = -math.inf
        self._synced_ino = 0

    def is_due(self, file: File) -> bool:
        """Note a sync, and return whether to try a burst. Files that take turns get none."""
        previous, self._synced_ino = self._synced_ino, file.ino
        return (
            previous == file.ino
            and file.journal is not None
            and 0 < file.journal.durable_count < RECORDS_MAX
            and trio.current_time() >= self._resume_at
        )

    def defer(self, seconds: float) -> None:
        """Start no burst for this long."""
        self._resume_at = max(self._resume_at, trio.current_time() + seconds)

    def serve(
        self, device: int, fh: int, first: bytes, *, may_cache: bool
    ) -> cfs_engine.BurstOutcome | None:
        """Serve a FUSE FSYNC or WRITE and the requests that follow it; return None to decline.

        The caller must be the only reader of `device`, and must serve the `unanswered` request.
        """
        import cfs_engine  # noqa: PLC0415 - optional

        handle = self._contents.handles.handle(fh)
        journal = self._client.writeback.idle_journal(handle.file)
        if journal is None or not self._permits(handle, journal):
            return None
        if (links := self._links.idle(journal.quorum)) is None:
            return None
        grant = self._grant(fh, handle, journal, may_cache=may_cache)
        key = self._cipher().native[grant.key_version]
        quorum = list(zip(links, map(msgspec.msgpack.encode, journal.quorum.values()), strict=True))
        mark = self._client.recovery_log.lend(handle.file.ino)
        try:
            outcome = cfs_engine.serve_burst(device, first, grant, key, quorum, mark)
        except OSError as error:
            self._fail(journal, str(error))
            return None
        self._apply(handle, journal, outcome)
        if outcome.error is not None:
            self._fail(journal, outcome.error)
        elif len(outcome.durable) > 1 or (outcome.durable and _seconds(outcome) <= SINGLE_S):
            self._pause_s = PAUSE_S_MIN
        else:
            self._pause()
        return outcome

    def _permits(self, handle: Handle, journal: Journal) -> bool:
        """Return whether Python would accept and journal every write that a grant allows."""
        file = handle.file
        return (
            self._client.router.level() >= levels.JOURNAL_LINKS
            and not self._client.pacer.is_limited
            and handle.writes
            and file.dirty.gapless
            and file.dirty.size <= journal.bytes_left
            and file.mtime_ns == file.written_ns
            and self._client.ledger.is_clear(handle.fh, file.ino)
            and self._client.session.may_change(handle.program)
            and file.ino not in self._client.ledger.unreported
            and handle.fh not in self._client.ledger.due
            and file.protection is None
            and file.inode.pending is None
            and self._client.local.directory_rename is None
            and file.size + journal.bytes_left <= SIZE_MAX
            and self._contents.may_write(file, file.size, journal.bytes_left)
        )

    def _grant(self, fh: int, handle: Handle, journal: Journal, *, may_cache: bool) -> Grant:
        client, file = self._client, handle.file
        now_s = boot_time_s()  # first, so that a pause between the two clocks shortens the grant
        return Grant(
            journal=msgspec.msgpack.encode(journal.name),
            number=journal.durable_count,
            at=journal.at,
            ino=file.ino,
            key_version=self._cipher().of(file.volume).current,
            fh=fh,
            may_append=bool(handle.flags & os.O_APPEND),
            may_cache=may_cache,
            size=file.size,
            dirty=next(((at, bytes(run), file.mtime_ns) for at, run in file.dirty.joined()), None),
            records_max=RECORDS_MAX - journal.durable_count,
            bytes_max=journal.bytes_left - file.dirty.size,
            record_bytes_max=client.limits.inline_awaited,
            now_ns=client.clock.time_ns(),
            lease_until_s=now_s + client.session.trust_left_s(file.inode.shard),
        )

    def _apply(self, handle: Handle, journal: Journal, outcome: cfs_engine.BurstOutcome) -> None:
        """Bring the file and its journal to the state that serving in Python would have left."""
        client, file = self._client, handle.file
        for run in outcome.durable:
            handle.note_write(client.programs)
            client.writeback.wrote(file, file.write(run["offset"], run["data"], run["time_ns"]))
            journal.count_durable(len(run["data"]))
        if outcome.durable:  # the first record covers the data that was dirty before
            client.buffer.add(file.flush_more())
        client.writeback.native_records += len(outcome.durable)
        if rest := outcome.pending:
            handle.note_write(client.programs)
            client.writeback.wrote(file, file.write(rest["offset"], rest["data"], rest["time_ns"]))
        if outcome.in_doubt:  # some replicas may have the record, so its number is used up
            client.buffer.add(file.flush_more())
            journal.whole = False
            journal.close()
        elif not file.dirty:
            client.recovery_log.cleaned(file.ino)

    def _fail(self, journal: Journal, reason: str) -> None:
        LOG.debug("burst_failed", reason=reason)
        self._links.close(journal.quorum)
        self._pause()

    def _pause(self) -> None:
        self.defer(self._pause_s)
        self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)


def _seconds(outcome: cfs_engine.BurstOutcome) -> float:
    return sum(outcome.writes_s) + sum(outcome.fsyncs_s)
