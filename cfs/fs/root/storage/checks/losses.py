"""Stores the findings about lost segments, for every job and worker that learns of one.

The root group keeps a limited number of findings, and a loss can have millions of segments. Those
that do not fit share one finding, which only a complete deep scrub or an administrator closes. So
the cluster does not become healthy when the listed segments are back.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import structlog

from cfs.core.api.scrub import Finding
from cfs.core.errors import Unavailable
from cfs.core.kv import Reader
from cfs.core.root import commands, findings
from cfs.core.root.findings import LOSS, FindingState
from cfs.fs.root.cluster.health.shortfalls import read_shortfalls
from cfs.fs.root.runtime.replica import RootReplica

_LOG = structlog.get_logger()

LISTED_MAX = findings.KEPT_MAX - 100
"""The open findings above which no further loss is listed, to leave room for other kinds."""
UNLISTED = Finding(
    kind=LOSS,
    key="more segments",
    where="",
    detail="more segments are lost than can be listed: when the listed ones are back or their "
    "files are deleted, run cfs admin scrub --deep to list the next",
)


def loss_of(segment: bytes, detail: str, *, repaired: bool = False) -> Finding:
    """Return the finding that a segment is lost or, if `repaired`, that it no longer is."""
    key = f"{LOSS} {segment.hex()}"
    return Finding(kind=LOSS, key=key, where="", detail=detail, repaired=repaired, segment=segment)


def room(state: Reader) -> int:
    """Return how many more lost segments can be listed."""
    return max(0, LISTED_MAX - len(_open_keys(state)))


async def store(replica: RootReplica, found: Sequence[Finding], now_ms: int) -> None:
    """Store findings of any kind, and combine the losses that do not fit."""
    if any(finding.kind == LOSS for finding in found):
        found = _fitting(replica.state, found)
    for at in range(0, len(found), findings.BATCH_MAX):
        batch = tuple(found[at : at + findings.BATCH_MAX])
        await replica.propose(commands.NoteFindings(findings=batch, now_ms=now_ms))


async def record(replica: RootReplica, segments: Iterable[bytes], detail: str) -> None:
    """Make sure that a finding covers each of some lost segments, or else raise Unavailable."""
    known = read_shortfalls(replica.state)
    new = sorted(set(segments) - known.lost - known.accepted)
    if not new:
        return
    _LOG.error("segment_lost", segment=new[0].hex(), count=len(new))
    listed = [loss_of(segment, detail) for segment in new[: LISTED_MAX + 1]]
    await store(replica, listed, replica.now_ms())
    known = read_shortfalls(replica.state)
    if not known.has_unlisted and not known.lost.union(known.accepted).issuperset(new):
        raise Unavailable(
            f"{len(new)} segments are lost, and the list of findings is full: see cfs admin "
            "findings"
        )


def _fitting(state: Reader, found: Sequence[Finding]) -> list[Finding]:
    listed, accepted = _open_keys(state), read_shortfalls(state).accepted
    fitting: list[Finding] = []
    for finding in found:
        is_new = not (finding.repaired or finding.key in listed or finding.segment in accepted)
        if is_new and finding.kind == LOSS and len(listed) >= LISTED_MAX:
            continue
        fitting.append(finding)
        if is_new:
            listed.add(finding.key)
    return fitting if len(fitting) == len(found) else [UNLISTED, *fitting]


def _open_keys(state: Reader) -> set[str]:
    return {f.key for f in findings.read_findings(state) if f.state == FindingState.OPEN}
