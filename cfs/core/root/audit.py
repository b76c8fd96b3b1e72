"""The audit log in the root group's state: numbered, hash-chained and bounded.

    "A"             Head          the range of numbers that is kept, and the newest digest
    "a" number u64  AuditRecord

Every replica computes the digests (`cfs.core.api.audit`). Each append removes a few of the oldest
entries if they are past the `audit_days` setting or beyond `KEPT_MAX`; no command removes others.
"""

from __future__ import annotations

from itertools import islice
from typing import ClassVar

import msgspec

from cfs.core.api.audit import AUDIT_LEVEL, Action, Entry, digest_of
from cfs.core.kv import Reader, Writer, prefix_end
from cfs.core.levels import TRUSTED_TIME
from cfs.core.root import records
from cfs.core.root.command import Command
from cfs.core.root.settings import SettingsRecord

AUDIT_PREFIX = b"a"
HEAD_KEY = b"A"
KEPT_MAX = 200_000
"""The most entries kept: about 40 MB, which every Raft snapshot and backup carries."""
TRIM_MAX = 64
"""The most entries that one append removes, to bound the time for applying it."""
DAY_MS = 86_400_000


class Audit(Command, frozen=True, kw_only=True, tag="audit"):
    """Append an entry to the audit log. Returns its number."""

    LEVEL: ClassVar[int] = AUDIT_LEVEL

    action: Action
    now_ms: int = 0


class AuditWithExpiry(Audit, frozen=True, kw_only=True, tag="audit_expiry"):
    """Append an entry while the cluster's time is in doubt; old ones expire by `expiry_ms`."""

    LEVEL: ClassVar[int] = TRUSTED_TIME

    expiry_ms: int = 0


class AuditRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A stored entry of the audit log."""

    number: int
    at_ms: int
    action: Action
    previous: bytes
    digest: bytes = b""


class Head(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The numbers of the oldest and the newest audit entry, and the digest of the newest."""

    first: int = 1
    last: int = 0
    digest: bytes = b""


records.add_kind(AuditRecord)
records.add_kind(Head)


def read_head(kv: Reader) -> Head:
    """Return the extent of the audit log."""
    return records.get(kv, Head, HEAD_KEY) or Head()


def read_entry(kv: Reader, number: int) -> Entry | None:
    """Return one entry, if it is kept. Unlike a scan, this can be served from a record cache."""
    record = records.get(kv, AuditRecord, _key(number))
    return None if record is None else _entry(record)


def read_entries(kv: Reader, after: int, limit: int) -> tuple[Entry, ...]:
    """Return up to `limit` entries numbered above `after`, oldest first."""
    stored = islice(kv.scan(_key(after + 1), prefix_end(AUDIT_PREFIX)), limit)
    return tuple(_entry(records.decode(AuditRecord, value)) for _, value in stored)


def safe_time_ms(kv: Reader, now_ms: int, expiry_ms: int) -> int:
    """Return the time for an entry below the level `TRUSTED_TIME`, where it also expires others.

    It is `now_ms`, unless that would remove an entry which has not expired at `expiry_ms`.
    """
    entries, kept_ms = read_entries(kv, read_head(kv).first - 1, TRIM_MAX), _kept_ms(kv)
    ends_ms = (entry.at_ms + kept_ms for entry in entries)
    return min(now_ms, next((end_ms for end_ms in ends_ms if end_ms >= expiry_ms), now_ms))


def append(kv: Writer, command: Audit) -> int:
    """Add an entry to the chain, and remove expired ones."""
    head = read_head(kv)
    record = AuditRecord(
        number=head.last + 1, at_ms=command.now_ms, action=command.action, previous=head.digest
    )
    record = msgspec.structs.replace(record, digest=bytes.fromhex(digest_of(_entry(record))))
    kv.put(_key(record.number), records.encode(record))
    expiry_ms = command.expiry_ms if isinstance(command, AuditWithExpiry) else command.now_ms
    first = _trim(kv, head.first, record, expiry_ms)
    kv.put(HEAD_KEY, records.encode(Head(first=first, last=record.number, digest=record.digest)))
    return record.number


def _trim(kv: Writer, first: int, newest: AuditRecord, now_ms: int) -> int:
    """Remove expired entries, and return the number of the oldest that remains."""
    horizon_ms = now_ms - _kept_ms(kv)
    for number in range(first, first + TRIM_MAX):
        oldest = records.get(kv, AuditRecord, _key(number))
        # A missing entry is not skipped, so that verification keeps reporting it.
        if newest.number - number < KEPT_MAX and (oldest is None or oldest.at_ms >= horizon_ms):
            return number
        kv.delete(_key(number))
    return first + TRIM_MAX


def _kept_ms(kv: Reader) -> int:
    settings = records.get(kv, SettingsRecord, records.SETTINGS_KEY) or SettingsRecord()
    return int(settings.audit_days * DAY_MS)


def _key(number: int) -> bytes:
    return records.long_key(AUDIT_PREFIX, number)


def _entry(record: AuditRecord) -> Entry:
    action, actor = record.action, record.action.actor
    return Entry(
        number=record.number,
        at_ms=record.at_ms,
        identity=action.identity,
        user=actor.user,
        via=actor.via,
        address=actor.address,
        action=action.name,
        arguments=action.arguments,
        outcome=action.outcome,
        detail=action.detail,
        request=action.request,
        previous=record.previous.hex(),
        digest=record.digest.hex(),
    )
