"""Validation and replay of fsync journals, which hold small synced writes until their commit.

A journal is *open* while its session holds WRITE on the file and the file's data is of the version
that it builds on. The client's commit ends it, and so does a replay: each makes the next version.
So a record takes effect once at most, and never over later bytes.

The records of queue journals are passed on to `queue_journal`.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.journal import EXTENTS_MAX, RECORDS_MAX, JournalId, JournalRecord, Operations
from cfs.core.api.meta import Commit, ExtentKind
from cfs.core.api.volumes import DEFAULT_SCOPE, WHOLE_CLUSTER, Scope
from cfs.core.errors import Condemned, FsError, Malformed, Unavailable
from cfs.core.kv import Reader
from cfs.core.meta import (
    announcing,
    files,
    key_floors,
    last_writer,
    needs,
    queue_journal,
    read,
    secondary,
)
from cfs.core.meta.commands import Replay, ReplayQueue
from cfs.core.meta.draft import Draft
from cfs.core.meta.results import Done

REPLAY_BYTES_MAX = 2 << 20
"""The maximum number of bytes replayed from one fsync journal.

It is four times a client's limit, and fits one log entry.
"""


def is_open(kv: Reader, journal: JournalId) -> bool:
    """Return whether an fsync journal still applies to its file's current lease and data.

    The journal is then open, and its records are valid.
    """
    if journal.is_queue:
        return queue_journal.is_open(kv, journal)
    if read.write_lease(kv, journal.ino) != journal.session or secondary.is_secondary(kv):
        return False
    session, inode = read.session(kv, journal.session), read.inode(kv, journal.ino)
    if session is None or inode is None:
        return False
    return (session.opened_hlc, inode.data_version) == (journal.opened, journal.data_version)


def is_spent(kv: Reader, record: JournalRecord) -> bool:
    """Return whether a record is obsolete even if its journal is open."""
    body = record.commit
    return isinstance(body, Operations) and not queue_journal.is_live(kv, record.journal, body)


def check_sender(record: JournalRecord, scope: Scope, level: int) -> None:
    """Raise Unavailable unless a replica at `level` takes this kind of record from a member."""
    may_queue = level >= levels.DIRECTORY_JOURNALS and scope in (DEFAULT_SCOPE, WHOLE_CLUSTER)
    if record.journal.is_queue and not may_queue:
        raise Unavailable("this replica takes no queue journal from this member: commit")


def check(record: JournalRecord) -> None:
    """Raise Malformed for an invalid fsync journal record."""
    commit = record.commit
    if isinstance(commit, Operations):
        if not queue_journal.is_valid(record.journal, commit):
            raise Malformed(f"the operations of record {record.number} do not match its journal")
        return
    is_of_file = 0 < commit.ino == record.journal.ino and not record.journal.is_queue
    if not is_of_file or not 0 <= record.number < RECORDS_MAX:
        raise Malformed(f"record {record.number} of inode {commit.ino} does not match its journal")
    if len(commit.extents) > EXTENTS_MAX:
        raise Malformed(f"a journal record may have at most {EXTENTS_MAX} extents")
    if any(extent.kind is ExtentKind.CHUNK for extent in commit.extents):
        raise Malformed("a journal record must carry its data inline and not refer to a segment")


def takes_records(kv: Reader, journal: JournalId) -> bool:
    """Return whether an fsync journal is open and its file may grow, which trimming prevents."""
    if journal.is_queue:
        return not queue_journal.has_quotas(kv) and is_open(kv, journal)
    inode = read.inode(kv, journal.ino)
    return inode is not None and not inode.doomed and is_open(kv, journal)


def is_replayable(kv: Reader, record: JournalRecord) -> bool:
    """Return whether a record's commit would succeed now, given a journal that `takes_records`."""
    if isinstance(record.commit, Operations):
        return not is_spent(kv, record)
    totals = read.totals(kv)
    inline = (extent for extent in record.commit.extents if extent.kind is ExtentKind.INLINE)
    if any(key_floors.is_retired(kv, totals, extent.key_version) for extent in inline):
        return False
    return not (totals.limits and needs.lacking(kv, (record.commit,)))


def replays(kv: Reader, records: Iterable[JournalRecord]) -> list[Replay | ReplayQueue]:
    """Build a replay command for each open fsync journal, with its records up to the first gap.

    The records are in order.

    Records after a gap were never durable.
    """
    journals: dict[JournalId, dict[int, Commit]] = {}
    queued: list[tuple[JournalId, Operations]] = []
    for record in records:
        if isinstance(record.commit, Operations):
            queued.append((record.journal, record.commit))
        elif not record.journal.is_queue:
            journals.setdefault(record.journal, {})[record.number] = record.commit
    writes = [
        Replay(journal=journal, commits=_first(commits))
        for journal, commits in journals.items()
        if 0 in commits and is_open(kv, journal)
    ]
    return [*writes, *queue_journal.replays(kv, queued, REPLAY_BYTES_MAX)]


def replay(draft: Draft, command: Replay) -> Done:
    """Apply an fsync journal's writes in order, stopping at the first that fails.

    No leader would have accepted that commit.
    """
    journal = command.journal
    if not is_open(draft, journal):
        return Done()
    try:
        for commit in command.commits:
            files.commit(draft, journal.session, commit)
            draft.usage_changes.enforced = True
            draft.commit()
    except (FsError, Condemned, Unavailable, OverflowError):
        draft.rollback()
    inode = last_writer.changing(draft.inode(journal.ino), draft.writer(journal.session))
    after = replace(inode, data_version=journal.data_version + 1)
    draft.set_inode(journal.ino, after)
    announcing.written(draft, journal.session, journal.ino)
    return Done()


def _first(commits: dict[int, Commit]) -> tuple[Commit, ...]:
    taken: list[Commit] = []
    size = 0
    while (commit := commits.get(len(taken))) is not None:
        size += len(msgspec.msgpack.encode(commit))
        if size > REPLAY_BYTES_MAX:
            break
        taken.append(commit)
    return tuple(taken)
