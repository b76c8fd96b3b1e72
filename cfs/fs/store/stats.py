"""Statistics of a storage node: disk usage, free space and warnings."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from cfs.core.api.store import DiskStat, StoreStat, WarningCode, WarningKind
from cfs.core.api.tier import TierStat
from cfs.fs.store.committer import Committer
from cfs.fs.store.engine import FULL_BYTES, Measured


def stat_of(
    committers: Sequence[Committer], failed: Iterable[tuple[str, WarningCode]]
) -> StoreStat:
    """Aggregate the open disks' statistics; `failed` has the errors of the other disks."""
    warnings = [*failed]
    disks = disk_stats(committers)
    allocated = index_bytes = 0
    full = True
    for committer in committers:
        disk = committer.disk
        kinds = {
            disk.warnings.get("rebuilt"): WarningKind.REBUILT,
            disk.warnings.get("index"): WarningKind.FULL,
        }
        warnings += [
            (text, WarningCode(disk.name, kinds.get(text, WarningKind.FAULT), disk.disk_id))
            for text in disk.current_warnings()
        ]
        if isinstance(measured := disk.measured, OSError):
            text = (
                f"disk {disk.name}: {measured}: check its health, and replace it if it has failed"
            )
            warnings.append((text, WarningCode(disk.name, disk_id=disk.disk_id)))
            continue
        size, free = disk.space()
        allocated += measured.allocated
        index_bytes += measured.index_bytes
        if committer.draining:
            continue
        if disk.usable and free >= FULL_BYTES:
            full = False
        elif disk.usable:
            text = _full_text(disk.name, size, disk.reserve_bytes)
            warnings.append((text, WarningCode(disk.name, WarningKind.FULL, disk.disk_id)))
    totals = [committer.disk.counts().total for committer in committers]
    return StoreStat(
        capacity=sum(d.size for d in disks if d.usable),
        free=sum(d.free for d in disks if d.usable and not d.draining),
        fragments=sum(t.fragments for t in totals),
        stored=sum(t.stored for t in totals),
        allocated=allocated,
        index_bytes=index_bytes,
        raw_bytes=sum(t.raw for t in totals),
        sealed_bytes=sum(t.sealed for t in totals),
        corrupt_reads=sum(c.disk.counts().corrupt_reads for c in committers),
        full=full and any(d.usable for d in disks),
        warnings=tuple(text for text, _ in warnings),
        warning_codes=tuple(code for _, code in warnings),
        disks=tuple(disks),
        lost_ms=max((c.disk.counts().lost_ms for c in committers), default=0),
        queued_bytes=sum(c.client_peak() for c in committers),
        tier=_stubs_of(committers),
    )


def disk_stats(committers: Iterable[Committer]) -> list[DiskStat]:
    """Return the statistics of those disks that can be measured."""
    return [
        _disk_stat(committer, measured)
        for committer in committers
        if not isinstance(measured := committer.disk.measured, OSError)
    ]


def _disk_stat(committer: Committer, measured: Measured) -> DiskStat:
    disk = committer.disk
    size, free = disk.space()
    return DiskStat(
        name=disk.name,
        disk_id=disk.disk_id,
        device=measured.device,
        size=size,
        free=max(0, free),
        reserve=disk.reserve_bytes,
        usable=disk.usable,
        stored=disk.counts().total.stored,
        draining=committer.draining,
        detected=measured.detected_class,
        slow_ms=committer.latency.slow_ms,
        hung=committer.is_hung,
        lost_ms=disk.counts().lost_ms,
        drive=disk.drive,
        drives=tuple(sorted(disk.drives)),
        shared=disk.shared,
    )


def _stubs_of(committers: Sequence[Committer]) -> TierStat | None:
    indexes = [c.disk.counts() for c in committers if c.disk.counts().stubs and not c.disk.fenced]
    if not indexes:
        return None
    return TierStat(
        stubs=sum(index.stubs for index in indexes),
        segments=sum(index.tiered_segments for index in indexes),
        segment_bytes=sum(index.tiered_bytes for index in indexes),
    )


def _full_text(name: str, size: int, reserve: int) -> str:
    if size < reserve + 2 * FULL_BYTES:
        return (
            f"disk {name} has {size >> 20} MiB, of which {reserve >> 20} MiB are kept for deletes "
            "and repair: too small for data, use a larger one or set storage.reserve_bytes"
        )
    return f"disk {name} is full: delete something or add a disk"
