"""Repairs a damaged fragment from its own payload, if intact, or from other nodes.

The new payload must match the fragment's checksums in the index. Those are themselves verified on
every index read, so bytes rebuilt from a faulty peer are never stored.

A segment that cannot be repaired leaves the dedupe index. Otherwise a user who writes its data
again, from a backup for example, would get references to the damaged copy.
"""

from __future__ import annotations

from contextlib import suppress

from cfs.core.api.cluster import Profile
from cfs.core.api.scrub import Finding
from cfs.core.errors import CfsError, Corrupt, NotFound
from cfs.core.ids import SegmentId
from cfs.core.segment.record import checksum_blocks
from cfs.fs.store.committer import Committer
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.jobs import Put
from cfs.fs.store.peers import Peers


class FragmentRepairer:
    """Repairs the damaged fragments of one node."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers

    async def repair(
        self,
        committer: Committer,
        segment: bytes,
        index: int,
        entry: FragmentEntry,
        detail: str,
        *,
        repair: bool,
    ) -> Finding:
        """Return a finding for a damaged fragment, first repairing it if `repair` is set."""
        disk = committer.disk
        repaired = False
        if repair:
            try:
                payload = entry.stub or await good_bytes(
                    committer, segment, index, entry, self._peers
                )
                await committer.submit(
                    Put(
                        segment=SegmentId(segment),
                        index=index,
                        data=entry.data,
                        parity=entry.parity,
                        segment_length=entry.segment_length,
                        raw_bytes=entry.raw_bytes,
                        sealed_bytes=entry.sealed_bytes,
                        repair=True,
                        payload=payload,
                        replace=True,
                        stub=bool(entry.stub),
                        swap=bool(entry.stub),
                    )
                )
                _, damage = await committer.read(disk.damage_of, segment, index)
                repaired = not damage
                detail += "; rewritten" if repaired else f"; rewritten, but still damaged: {damage}"
            except CfsError as error:
                detail += f"; cannot be repaired now: {error}"
        elif not entry.stub:
            with suppress(CfsError):  # a lost segment leaves the dedupe index here too
                await _rebuilt(segment, index, entry, self._peers)
        return Finding(
            kind="fragment",
            key=f"fragment {segment.hex()}.{index} {self._peers.node_id}",
            where=f"{self._peers.name_of(self._peers.node_id)} {disk.name}",
            detail=detail,
            repaired=repaired,
            segment=segment,
            index=index,
        )


async def good_bytes(
    at: Committer, segment: bytes, index: int, entry: FragmentEntry, peers: Peers
) -> bytes:
    """Read a fragment's payload, or rebuild it from other nodes. Raises CfsError."""
    try:
        _, own = await at.read(at.disk.read, segment, index, 0, entry.payload_length)
        return bytes(own)
    except (Corrupt, NotFound):
        if await at.read(at.disk.find, segment, index) is None:
            raise
    return await _rebuilt(segment, index, entry, peers)


async def _rebuilt(segment: bytes, index: int, entry: FragmentEntry, peers: Peers) -> bytes:
    profile = Profile(entry.data, entry.parity)
    try:
        rebuilt = await peers.rebuild(segment, index, profile, entry.segment_length)
    except (Corrupt, NotFound):
        await peers.forget_entries(segment)
        raise
    if checksum_blocks(rebuilt) != entry.block_crcs:
        raise Corrupt(
            "the fragment rebuilt from the other nodes differs from the one stored "
            "here: run cfs admin scrub --deep"
        )
    return rebuilt
