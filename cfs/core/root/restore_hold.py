"""The hold that keeps a cluster with restored metadata from destroying anything newer.

Restored metadata is older than the rest: the storage nodes, the tier, the second site and the full
backups may all have data that it does not know, and often the only copy. So a metadata restore or a
quorum recovery leaves a hold, and every automatic deletion waits until an administrator releases
it. See docs/recovery.md for the list.

The hold is stored as a paused job that never runs, because every feature level has those. From
level 6 it is also in the cluster map, for the deletions that shards and gateways carry out.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from cfs.core import levels
from cfs.core.errors import Refused
from cfs.core.kv import Reader, Writer, prefix_end
from cfs.core.root import records, sites
from cfs.core.root.command import Command
from cfs.core.root.records import JobRecord, JobState

KIND = "restore-hold"
RELEASE = "cfs admin release"


class ReleaseHold(Command, frozen=True, kw_only=True, tag="release"):
    """End the hold that is stored as job `number`, and publish that in the cluster map."""

    LEVEL: ClassVar[int] = levels.RESTORE_HOLD

    number: int
    now_ms: int


def begin(kv: Writer, now_ms: int) -> None:
    """Put a root group that is being restored on hold, replacing any earlier hold."""
    for earlier in _holds(kv):
        kv.delete(_key(earlier.number))
    counters, site = records.get_counters(kv), sites.read_site(kv)
    records.put_counters(kv, msgspec.structs.replace(counters, next_job=counters.next_job + 1))
    hold = JobRecord(
        number=counters.next_job,
        kind=KIND,
        spec={"moment": site.moment if site else 0},
        key=KIND,
        state=JobState.PAUSED,
        started_by="restore",
        started_ms=now_ms,
        updated_ms=now_ms,
        message=f"deletions wait for {RELEASE}",
    )
    kv.put(_key(hold.number), records.encode(hold))


def read(kv: Reader) -> JobRecord | None:
    """Return the hold, or None if there is none or it has been released."""
    over = (JobState.DONE, JobState.CANCELLED)
    return next((hold for hold in _holds(kv) if hold.state not in over), None)


def is_held(kv: Reader) -> bool:
    """Return whether deletions wait for an administrator."""
    return read(kv) is not None


def require_released(kv: Reader, what: str) -> None:
    """Raise Refused while the cluster is on hold. `what` is the subject of the refusal."""
    if is_held(kv):
        raise Refused(refusal(what))


def refusal(what: str) -> str:
    """Return the sentence that explains why something waits for the release."""
    return f"{what} waits after the restore of the metadata, until you run {RELEASE}"


def doubt(what: str) -> str:
    """Return the sentence that explains why something waits for the metadata mirror."""
    return (
        f"{what} waits, because the metadata mirror may have later changes than its node: "
        "follow the advice about the mirror in that cluster's cfs status"
    )


def is_rolled_back(kv: Reader) -> bool:
    """Return whether this site was restored, and has shared no recovery point since then."""
    site = sites.read_site(kv)
    moment = site.moment if site else 0
    return is_held(kv) or any(hold.spec["moment"] == moment for hold in _holds(kv))


def covers(kv: Reader, point: int, now_ms: int) -> bool:
    """Return whether a hold protects the secondary's recovery point, or its release gave it up.

    A release says nothing about a point that was served after it, and lost in another revert.
    """
    is_later = any(hold.updated_ms < point <= now_ms for hold in _holds(kv))
    return is_held(kv) or (is_rolled_back(kv) and not is_later)


def release(kv: Writer, command: ReleaseHold) -> int:
    """End a hold. Returns 0 if it had ended already."""
    hold = read(kv)
    if hold is None or hold.number != command.number:
        return 0
    done = msgspec.structs.replace(hold, state=JobState.DONE, updated_ms=command.now_ms, message="")
    kv.put(_key(hold.number), records.encode(done))
    records.bump(kv)
    return hold.number


def _holds(kv: Reader) -> list[JobRecord]:
    stored = kv.scan(records.JOB_PREFIX, prefix_end(records.JOB_PREFIX))
    likely = (records.decode(JobRecord, v) for _, v in stored if KIND.encode() in bytes(v[:32]))
    return [job for job in likely if job.kind == KIND]


def _key(number: int) -> bytes:
    return records.long_key(records.JOB_PREFIX, number)
