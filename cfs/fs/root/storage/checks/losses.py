"""Stores the findings about lost segments, for every job and worker that learns of one.

The root group keeps a limited number of findings, and a loss can have millions of segments. Those
that do not fit share one finding, which only a complete deep scrub or an administrator closes. So
the cluster does not become healthy when the listed segments are back.

A tenant can commit extents of segments that it never stored, which look the same as lost ones. So
a fault in a volume is always reported, but it is put down to the storage only if a repair has seen
enough failures to *explain* it. The others get the place `IN_VOLUME`: they block no maintenance,
and can fill only a part of the list.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from cfs.core.api.scrub import Finding
from cfs.core.errors import Unavailable
from cfs.core.ids import DEFAULT_VOLUME, volume_of_segment
from cfs.core.kv import Reader
from cfs.core.root import commands, findings
from cfs.core.root.findings import FRAGMENT, IN_VOLUME, LOSS, FindingRecord, FindingState
from cfs.fs.root.cluster.health.shortfalls import read_shortfalls
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.log import LOG

LISTED_MAX = findings.KEPT_MAX - 100
"""The open findings above which no further loss is listed, to leave room for other kinds."""
VOLUMES_LISTED_MAX = 500
VOLUME_LISTED_MAX = 100
"""The open findings with the place `IN_VOLUME` that all volumes, and that one, may have."""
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
    return max(0, LISTED_MAX - len(_open(state)))


async def store(
    replica: RootReplica, found: Sequence[Finding], now_ms: int, *, is_explained: bool = False
) -> None:
    """Store findings of any kind, and combine the losses that do not fit."""
    if any(finding.segment and finding.kind != FRAGMENT for finding in found):
        found = _fitting(replica.state, found, is_explained=is_explained)
    for at in range(0, len(found), findings.BATCH_MAX):
        batch = tuple(found[at : at + findings.BATCH_MAX])
        await replica.propose(commands.NoteFindings(findings=batch, now_ms=now_ms))


async def record(
    replica: RootReplica, segments: Iterable[bytes], detail: str, *, is_explained: bool = False
) -> None:
    """Make sure that a finding covers each of some lost segments, or else raise Unavailable."""
    known = read_shortfalls(replica.state)
    unexplained = {f.segment for f in _open(replica.state).values() if _is_unexplained_loss(f)}
    covered = known.lost - unexplained if is_explained else known.lost
    new = sorted(set(segments) - covered - known.accepted)
    if not new:
        return
    LOG.error("segment_lost", segment=new[0].hex(), count=len(new))
    listed = [loss_of(segment, detail) for segment in new[: LISTED_MAX + 1]]
    await store(replica, listed, replica.now_ms(), is_explained=is_explained)
    known = read_shortfalls(replica.state)
    if not known.has_unlisted and not known.lost.union(known.accepted).issuperset(new):
        raise Unavailable(
            f"{len(new)} segments are lost, and the list of findings is full: see cfs admin "
            "findings"
        )


def _fitting(state: Reader, found: Sequence[Finding], *, is_explained: bool) -> list[Finding]:
    listed: dict[str, Finding | FindingRecord] = {**_open(state)}
    accepted = read_shortfalls(state).accepted
    counts = Counter(volume_of_segment(f.segment) for f in listed.values() if f.where == IN_VOLUME)
    fitting: list[Finding] = []
    for reported in found:
        before, volume = listed.get(reported.key), volume_of_segment(reported.segment)
        is_placed = is_explained or reported.where or (before and before.where != IN_VOLUME)
        in_volume = volume != DEFAULT_VOLUME and reported.kind != FRAGMENT and not is_placed
        finding = replace(reported, where=IN_VOLUME) if in_volume else reported
        if finding.repaired or before or finding.segment in accepted:
            fitting.append(finding)
            continue
        is_full = len(listed) >= LISTED_MAX
        is_crowded = counts[volume] >= VOLUME_LISTED_MAX or counts.total() >= VOLUMES_LISTED_MAX
        if in_volume and (is_full or is_crowded):
            fitting.append(_unlisted_in_volumes(finding.kind))
        elif is_full and finding.kind == LOSS:
            fitting.append(UNLISTED)
        else:
            fitting.append(finding)
            listed[finding.key] = finding
            counts[volume] += in_volume
    return sorted(dict.fromkeys(fitting), key=lambda finding: bool(finding.segment))


def _unlisted_in_volumes(kind: str) -> Finding:
    detail = UNLISTED.detail.replace("are lost", "of volumes have this fault")
    return Finding(kind=kind, key=f"more {kind} faults", where=IN_VOLUME, detail=detail)


def _is_unexplained_loss(finding: FindingRecord) -> bool:
    return (finding.kind, finding.where) == (LOSS, IN_VOLUME)


def _open(state: Reader) -> dict[str, FindingRecord]:
    return {f.key: f for f in findings.read_findings(state) if f.state == FindingState.OPEN}
