"""Lists a node's local fragments and stubs for the root leader, each disk in its own threads."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence

from cfs.core.api.cluster import Profile
from cfs.core.api.tier import Scan, TierRow, TierRows
from cfs.core.times import past_ms
from cfs.fs.store.committer import Committer
from cfs.fs.store.engine import Disk
from cfs.fs.store.entry import FragmentEntry
from cfs.net.tasks import run_all

PAGE_ROWS = 1000
PAGE_SCANNED_MAX = 50_000
"""The most index entries examined for one page (about 0.2 s)."""
_LAST_INDEX = 0xFFFF


class Inventory:
    """A node's disks at one time. `just_read` has the reads that are not in their indexes yet."""

    def __init__(self, disks: Sequence[Committer], just_read: Container[bytes], now_s: int) -> None:
        self._disks = disks
        self._just_read = just_read
        self._now_s = now_s

    async def scan(self, request: Scan) -> TierRows:
        """Return the next page, which ends where the disk that got least far has stopped."""
        pages = [await c.call(self._page, c.disk, request) for c in self._disks]
        after = min((page.after for page in pages if page.after), default=b"")
        rows = (row for page in pages for row in page.rows if not after or row.segment <= after)
        return TierRows(rows=tuple(rows), after=after)

    async def locate(self, segments: Sequence[bytes]) -> TierRows:
        """Return everything that the disks hold of some segments."""
        pages = [await c.call(self._rows_of, c.disk, segments) for c in self._disks]
        return TierRows(rows=tuple(row for page in pages for row in page))

    async def save_reads(self, segments: Sequence[bytes]) -> None:
        """Store the current time as that of the segments' last read."""
        await run_all(lambda c: c.call(self._note_reads, c.disk, segments), self._disks)

    def _rows_of(self, disk: Disk, segments: Iterable[bytes]) -> list[TierRow]:
        return [
            self._row(disk, segment, index, entry)
            for segment in segments
            for index, entry in disk.index.of_segment(segment)
        ]

    def _note_reads(self, disk: Disk, segments: Iterable[bytes]) -> None:
        for segment in segments:
            if not disk.checkpoint_due and disk.index.of_segment(segment):
                disk.index.note_read(segment, self._now_s)

    def _page(self, disk: Disk, request: Scan) -> TierRows:
        rows: list[TierRow] = []
        share, last = len(self._disks), b""
        entries = disk.index.after(request.after, _LAST_INDEX)
        for scanned, (segment, index, entry) in enumerate(entries):
            if request.until and segment > request.until:
                break
            full = len(rows) * share >= PAGE_ROWS or scanned * share >= PAGE_SCANNED_MAX
            if full and segment != last:
                return TierRows(rows=tuple(rows), after=last)
            last = segment
            if bool(entry.stub) == request.stubs:
                rows.append(self._row(disk, segment, index, entry))
        return TierRows(rows=tuple(rows))

    def _row(self, disk: Disk, segment: bytes, index: int, entry: FragmentEntry) -> TierRow:
        written_s = entry.written_ns // 1_000_000_000
        read_s = self._now_s if segment in self._just_read else disk.index.last_read_s(segment)
        written_s, read_s = (
            past_ms(1000 * s, 1000 * self._now_s) // 1000 for s in (written_s, read_s)
        )
        return TierRow(
            segment=segment,
            index=index,
            profile=Profile(entry.data, entry.parity),
            segment_length=entry.segment_length,
            tiered=bool(entry.stub),
            age_s=max(0, self._now_s - written_s),
            idle_s=max(0, self._now_s - max(written_s, read_s)),
        )
