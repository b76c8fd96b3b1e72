"""Serves `store.tier_*`: clients' reads of tiered data, and the root leader's requests.

The node has no loop of its own for tiering. The root leader polls it while a tier exists.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import trio
from msgspec.structs import replace

from cfs.core.api import tier
from cfs.core.api.meta import Empty
from cfs.core.api.methods import (
    STORE_TIER_CLAIM,
    STORE_TIER_DELETE,
    STORE_TIER_DISOWN,
    STORE_TIER_FENCE,
    STORE_TIER_LOCATE,
    STORE_TIER_OBJECTS,
    STORE_TIER_POLL,
    STORE_TIER_PROBE,
    STORE_TIER_READ,
    STORE_TIER_RECALL,
    STORE_TIER_RELEASE,
    STORE_TIER_RESTORE,
    STORE_TIER_SCAN,
    STORE_TIER_UPLOAD,
)
from cfs.core.api.store import PutFragment, StoreStat
from cfs.core.code import erasure
from cfs.core.errors import BucketUnavailable, CfsError, Corrupt, Malformed, NotFound
from cfs.core.ids import SEGMENT_ID_BYTES
from cfs.core.segment.stub import Stub
from cfs.fs.store.confinement import reaches
from cfs.fs.store.jobs import Buffer, Delete
from cfs.fs.store.peers import Peers
from cfs.fs.store.service import StorageService, is_client
from cfs.fs.store.tier.heat import ReadCounts, SegmentQueue
from cfs.fs.store.tier.inventory import Inventory
from cfs.fs.store.tier.link import Link
from cfs.fs.store.tier.mover import Mover
from cfs.fs.store.tier.objects import Objects
from cfs.net.handlers import Context, Handler, handles
from cfs.net.ports import Threads, WallClock

READS_AT_ONCE = 24
"""The most concurrent downloads for readers; each holds up to 4 MiB."""
READ_S = 25.0
"""Shorter than a reader's timeout, so that a slow bucket is not mistaken for a slow node."""
REPORTED_MAX = 256


class TierService:
    """The tiering handlers of a storage node."""

    def __init__(
        self,
        *,
        storage: StorageService,
        peers: Peers,
        link: Link,
        cluster_id: bytes,
        threads: Threads,
        clock: WallClock,
    ) -> None:
        self.objects = Objects(link, cluster_id)
        self._storage = storage
        self._peers = peers
        self._link = link
        self._threads = threads
        self._clock = clock
        self._mover = mover = Mover(
            committers=storage.committers,
            peers=peers,
            link=link,
            objects=self.objects,
            threads=threads,
        )
        self._reading = trio.CapacityLimiter(READS_AT_ONCE)
        self._counts = ReadCounts()
        self._hot, self._unreadable = SegmentQueue(), SegmentQueue()
        self.handlers: Mapping[str, Handler] = {
            **handles(STORE_TIER_READ, self._read),
            **handles(STORE_TIER_POLL, self._poll),
            **handles(STORE_TIER_FENCE, lambda _c, request, _p: self._fence(request)),
            **handles(STORE_TIER_PROBE, lambda _c, request, _p: self._probe(request)),
            **handles(STORE_TIER_CLAIM, lambda _c, request, _p: self._claim(request)),
            **handles(STORE_TIER_DISOWN, lambda _c, request, _p: self._disown(request)),
            **handles(STORE_TIER_OBJECTS, lambda _c, request, _p: self._list(request)),
            **handles(STORE_TIER_DELETE, lambda _c, request, _p: self._delete(request)),
            **handles(STORE_TIER_SCAN, lambda _c, request, _p: self._inventory().scan(request)),
            **handles(STORE_TIER_LOCATE, lambda _c, request, _p: self._locate(request)),
            **handles(STORE_TIER_UPLOAD, lambda _c, request, _p: mover.upload(request)),
            **handles(STORE_TIER_RELEASE, lambda _c, request, _p: mover.release(request)),
            **handles(STORE_TIER_RECALL, lambda _c, request, _p: mover.recall(request)),
            **handles(
                STORE_TIER_RESTORE, lambda _c, request, payload: mover.restore(request, payload)
            ),
        }

    def with_counters(self, stat: StoreStat) -> StoreStat:
        """Return a node's statistics with the bucket's traffic and health added."""
        if not self._link.config.revision:
            return stat
        counters = replace(
            stat.tier or tier.TierStat(),
            failures=self._link.failures,
            error=self._link.error,
            uploaded_bytes=self.objects.uploaded_bytes,
            downloaded_bytes=self.objects.downloaded_bytes,
        )
        return replace(stat, tier=counters)

    async def accepts(self, stub: Stub) -> bool:
        """Return whether this node may store a stub in place of a fragment. Raises Unavailable."""
        return await self._link.state_of(stub.tier_id) == tier.TierState.ACTIVE

    async def adopt(self, header: PutFragment, stub: Stub) -> int:
        """Store a moved stub, or its data while the tier is being removed; return the bytes."""
        with self._storage.claims.of(header.segment):
            stored = await self._storage.held(header.segment)
            if await self.accepts(stub):
                await self._storage.put_stub(header, stub.encode(), stored)
                return len(stub.encode())
        data = await self.objects.read_whole(header.segment, stub)
        fragments = await self._threads.run(erasure.encode, data, stub.profile)
        await self._peers.put(self._peers.node_id, header, fragments[header.index])
        return stub.fragment_length

    async def _read(
        self, context: Context, request: tier.ReadTiered, _payload: Buffer
    ) -> tuple[Empty, bytes]:
        segment, at, length = request.segment, request.at, request.length
        if len(segment) != SEGMENT_ID_BYTES:
            raise Malformed(f"a segment id has {SEGMENT_ID_BYTES} bytes")
        stub = await self._mover.stub_of(segment) if reaches(context, segment) else None
        if stub is None:
            raise BucketUnavailable(f"segment {segment.hex()} has just moved: try again")
        if not 0 <= at < at + length <= stub.segment_length:
            raise Malformed(f"a segment of {stub.segment_length} bytes has no such range")
        try:
            with trio.fail_after(READ_S):
                async with self._reading:
                    data = await self.objects.read(segment, stub, at, length, resume=True)
        except trio.TooSlowError:
            raise BucketUnavailable("the tier's bucket is too slow: see cfs status") from None
        except (NotFound, Corrupt):
            self._unreadable.add(segment)
            raise
        if is_client(context) and not request.background:
            reads = self._counts.add(segment, stub, at, length, trio.current_time())
            if 0 < self._link.config.policy.recall_reads <= reads:
                self._hot.add(segment)
        return Empty(), data

    async def _poll(
        self, _context: Context, request: tier.AtRevision, _payload: Buffer
    ) -> tier.Polled:
        await self._link.require(request.revision)
        if segments := self._storage.just_read.take():
            await self._inventory().save_reads(segments)
        return tier.Polled(
            hot=self._hot.take(REPORTED_MAX), unreadable=self._unreadable.take(REPORTED_MAX)
        )

    async def _fence(self, request: tier.AtRevision) -> Empty:
        """Adopt a revision, and wait for the stubs that were queued under earlier ones."""
        await self._link.require(request.revision)
        for committer in self._storage.committers():
            with suppress(CfsError):  # even if it fails, the writes ahead of it have ended
                await committer.submit(Delete(segments=()))
        return Empty()

    async def _probe(self, request: tier.AtRevision) -> Empty:
        await self.objects.check_owner(await self._link.require(request.revision))
        return Empty()

    async def _claim(self, request: tier.Claim) -> tier.Claimed:
        return tier.Claimed(tier_id=await self.objects.claim(request))

    async def _disown(self, request: tier.AtRevision) -> Empty:
        await self.objects.disown(await self._link.require(request.revision))
        return Empty()

    async def _list(self, request: tier.ListObjects) -> tier.ObjectSizes:
        return await self.objects.page(await self._link.require(request.revision), request.cursor)

    async def _delete(self, request: tier.DeleteObjects) -> tier.ObjectSizes:
        config = await self._link.require(request.revision)
        return await self.objects.delete(config, request.segments)

    async def _locate(self, request: tier.Locate) -> tier.TierRows:
        return await self._inventory().locate(request.segments)

    def _inventory(self) -> Inventory:
        disks = [c for c in self._storage.committers() if not c.disk.fenced]
        return Inventory(disks, self._storage.just_read, self._clock.time_ns() // 1_000_000_000)
