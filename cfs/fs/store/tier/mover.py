"""Uploads and recalls segments, and swaps a node's fragments with stubs.

    evict   one node: read fragments -> verify the segment -> upload -> read back (`upload`)
            each holder, told by the root leader: fragment -> stub (`release`)
    recall  one node: download -> verify -> encode (`recall`)
            each holder: stub -> fragment (`restore`)

Every mixture of fragments and stubs is readable, so a crash at any point needs no recovery.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cfs.core.api.meta import Empty
from cfs.core.api.tier import Release, Restore, TierState, Transfer, Uploaded
from cfs.core.code import erasure
from cfs.core.errors import CfsError, Corrupt, NotFound, Refused, Unavailable
from cfs.core.levels import Newer
from cfs.core.segment.stub import Stub
from cfs.fs.store.committer import Committer
from cfs.fs.store.jobs import Buffer, swap_of
from cfs.fs.store.locator import held
from cfs.fs.store.peers import Peers, worst
from cfs.fs.store.stripes import verified_table
from cfs.fs.store.tier.link import Link
from cfs.fs.store.tier.objects import Objects
from cfs.net.ports import Threads
from cfs.net.tasks import run_all


class Mover:
    """Moves one segment per call between the disks and the bucket."""

    def __init__(
        self,
        *,
        committers: Callable[[], Sequence[Committer]],
        peers: Peers,
        link: Link,
        objects: Objects,
        threads: Threads,
    ) -> None:
        self._committers = committers
        self._peers = peers
        self._link = link
        self._objects = objects
        self._threads = threads

    async def stub_of(self, segment: bytes) -> Stub | None:
        """Return one of this node's stubs of a segment, if it has any."""
        stored = await held(self._committers, segment)
        return next((Stub.decode(entry.stub) for _, _, entry in stored if entry.stub), None)

    async def upload(self, request: Transfer) -> Uploaded:
        """Make sure that the bucket has an intact copy of a segment. Raises NotFound, Corrupt."""
        config = await self._link.require(request.revision)
        try:
            data = await self._assemble(request)
        except CfsError:
            stub = await self.stub_of(request.segment)
            if stub is None:
                raise
            await self._objects.read_whole(request.segment, stub)  # an earlier eviction's object
            return Uploaded(stub=stub.encode(), created=False)
        stub = await self._threads.run(Stub.of, config.tier_id, data, request.profile)
        created = await self._objects.store(config, request.segment, data)
        return Uploaded(stub=stub.encode(), created=created)

    async def release(self, request: Release) -> Empty:
        """Replace this node's fragments of a segment with stubs that have the same checksums."""
        stub = Stub.decode(request.stub)
        for committer, index, entry in await held(self._committers, request.segment):
            if not entry.stub and not committer.disk.fenced:
                config = await self._link.require(request.revision)
                # Nothing may run between this check and queueing the write: see `service._fence`.
                if (config.state, config.tier_id) != (TierState.ACTIVE, stub.tier_id):
                    raise Unavailable("the tier is being removed: nothing is evicted")
                payload = stub.for_fragment(index).encode()
                swap = swap_of(request.segment, index, entry, payload, stub=True)
                try:
                    await committer.submit(swap)
                except Refused as error:  # it disagrees with the rest of its stripe
                    raise Corrupt(f"{error}: run cfs admin scrub --deep") from None
        return Empty()

    async def recall(self, request: Transfer) -> Empty:
        """Restore a segment's fragments. Raises NotFound or Corrupt if its data is lost."""
        config = await self._link.require(request.revision)
        stub = await self.stub_of(request.segment)
        if stub is None:
            raise Unavailable(f"segment {request.segment.hex()} has just moved: trying again")
        try:
            data = await self._objects.read_whole(request.segment, stub)
            if request.only_if_damaged:
                return Empty()
        except CfsError as error:
            if len({index for _, index in request.local}) < request.profile.data:
                raise
            may_be_intact = isinstance(error, Unavailable) and stub.tier_id == config.tier_id
            if request.only_if_damaged and may_be_intact:
                raise
            data = await self._assemble(request)
        fragments = await self._threads.run(erasure.encode, data, request.profile)

        async def send(holder: tuple[int, int]) -> None:
            node, index = holder
            restore = Restore(segment=request.segment, index=index)
            if node == self._peers.node_id:
                await self.restore(restore, fragments[index])
            else:
                await self._peers.restore(node, restore, fragments[index])

        await run_all(send, request.stubs)
        return Empty()

    async def restore(self, request: Restore, fragment: Buffer) -> Empty:
        """Replace a stub with its fragment. Raises NoSpace, or Refused for other bytes."""
        payload = memoryview(fragment)
        for committer, index, entry in await held(self._committers, request.segment):
            if entry.stub and index == request.index and not committer.disk.fenced:
                await committer.submit(swap_of(request.segment, index, entry, payload, stub=False))
        return Empty()

    async def _assemble(self, request: Transfer) -> bytes:
        """Decode a segment from its local fragments, and verify it against its own table."""
        profile, name = request.profile, f"segment {request.segment.hex()}"
        fragments: dict[int, bytes] = {}
        failed: list[CfsError] = []
        for node, index in sorted(request.local, key=lambda holder: holder[1]):
            if len(fragments) < profile.data and index not in fragments:
                try:
                    fragments[index] = await self._peers.get(node, request.segment, index)
                except NotFound:
                    failed.append(Unavailable("a fragment has just moved"))
                except CfsError as error:
                    failed.append(error)
        if len(fragments) < profile.data:
            raise worst(failed, f"{name} has too few readable fragments")
        data = await self._threads.run(erasure.decode, fragments, profile, request.segment_length)
        try:
            rows = await self._threads.run(verified_table, data, request.segment_length)
        except Newer as error:  # any client can write such a table, so eviction must go on
            raise Corrupt(f"{name} cannot be verified: {error}") from None
        if rows is None:
            raise Corrupt(f"{name} is damaged: run cfs admin scrub --deep")
        return data
