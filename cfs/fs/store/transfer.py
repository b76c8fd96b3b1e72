"""A storage node's part in placement group moves: list, fetch, fence and drop.

The root leader drives a move (`cfs.fs.root.storage.placement.mover`) in this order:

    target   fetch     copy from a holder, or reconstruct -> store -> read back -> digest
    members  seal      fence: the map that names the target is durable, older writes are done
    target   fetch     copy the source's newer fragments; read every fragment back again
    source   drop      only fragments that match the target's digest, and are not its own

Invariants: a node never drops a fragment that its own map assigns to it, nor one whose stored
checksums differ from those that another node read back from its disk.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from typing import Protocol

from cfs.core.api.cluster import ClusterMap, Profile
from cfs.core.api.meta import Empty
from cfs.core.api.methods import STORE_DROP, STORE_FETCH, STORE_GET, STORE_HELD, STORE_SEAL
from cfs.core.api.moving import (
    DropFragments,
    DropReply,
    FenceAt,
    Fetch,
    Fetched,
    FetchFragments,
    FetchReply,
    Held,
    ListHeld,
    ListHeldReply,
    Proof,
)
from cfs.core.api.store import GetFragment, PutFragment
from cfs.core.code import erasure
from cfs.core.errors import (
    CfsError,
    Corrupt,
    Malformed,
    NotFound,
    Refused,
    Unavailable,
)
from cfs.core.ids import SEGMENT_ID_BYTES
from cfs.core.place.group import placement_group_of
from cfs.core.segment.stub import Stub
from cfs.fs.store.committer import Committer
from cfs.fs.store.engine import Disk
from cfs.fs.store.entry import FragmentEntry
from cfs.fs.store.jobs import Delete
from cfs.fs.store.locator import held, locate, on_each, searching
from cfs.fs.store.peers import stub_among
from cfs.fs.store.read_back import read_back
from cfs.fs.store.salvage import Location, damaged_among, salvage
from cfs.fs.store.separation import Stack
from cfs.net.handlers import Context, Handler, handles
from cfs.net.ports import Calls, Threads
from cfs.net.tasks import run_all, run_until_error

PAGE_ROWS = 2000
PAGE_SCANNED_MAX = 100_000
"""The most index entries that all disks together scan for one page of a fragment listing.

They share one interpreter, which needs about a second for these.
"""
FETCHES_MAX = 256
FETCHES_AT_ONCE = 4
FETCHES_PER_DISK = 4
FETCHING_BYTES_MAX = 32 << 20
"""A node fetches a few fragments at once, or more to keep all disks busy, up to this size.

A fetch that rebuilds its fragment holds several others. Half of the queue for puts stays free.
"""
GET_S = 10.0
DIGEST_BYTES = 16
_HOP_BYTES = 256 << 10
"""The size below which a fragment is rebuilt on the event loop, as a thread would cost more."""

Buffer = bytes | bytearray | memoryview
_Key = tuple[bytes, int]
_Failures = dict[Location, CfsError]
_Stock = tuple[int, set[int]]
"""A segment's number of data fragments, and the indexes of it that a node would keep."""


class Tier(Protocol):
    """Tiering's part in a move; implemented by `cfs.fs.store.tier.service.TierService`."""

    async def accepts(self, stub: Stub) -> bool:
        """Return whether a stub may stand in for a fragment on this node."""
        ...

    async def adopt(self, header: PutFragment, stub: Stub) -> int:
        """Store a fragment of a tiered segment; return the number of bytes stored."""
        ...


class Transfers:
    """The RPC handlers that list, fetch, fence and drop fragments when placement groups move.

    They are `store.held`, `store.fetch`, `store.seal` and `store.drop`.
    """

    def __init__(
        self,
        *,
        node_id: int,
        committers: Callable[[], Sequence[Committer]],
        put: Handler,
        calls: Calls,
        threads: Threads,
        cluster_map: Callable[[], ClusterMap | None],
        hold_epoch: Callable[[int], Awaitable[None]],
        tier: Tier | None = None,
    ) -> None:
        self.handlers: Mapping[str, Handler] = {
            **handles(STORE_HELD, self._held),
            **handles(STORE_FETCH, self._fetch),
            **handles(STORE_SEAL, self._fence),
            **handles(STORE_DROP, self._drop),
        }
        self._node_id = node_id
        self._committers = committers
        self._put = put
        self._calls = calls
        self._threads = threads
        self._cluster_map = cluster_map
        self._hold_epoch = hold_epoch
        self._tier = tier

    # --- listing

    async def _held(self, _context: Context, request: ListHeld, _payload: Buffer) -> ListHeldReply:
        if request.group_count <= len(request.classes) or (
            request.after and len(request.after) != SEGMENT_ID_BYTES
        ):
            raise Malformed("the list of placement groups is invalid")
        rows: dict[_Key, Held] = {}
        stops: list[_Key] = []
        committers = self._committers()
        limit = min(PAGE_ROWS, request.limit // len(committers) + 1) if request.limit else PAGE_ROWS

        async def list_disk(committer: Committer) -> None:
            try:
                page, stop = await committer.call(
                    page_of, committer.disk, request, limit, len(committers)
                )
            except (CfsError, OSError) as error:
                is_unreadable = committer.disk.damaged or isinstance(error, OSError)
                has_failed = committer.disk.fenced or isinstance(committer.disk.measured, OSError)
                if not (has_failed and is_unreadable):
                    raise
                return  # it counts as missing, and must not hold up the rebuild of its data
            if stop is not None:
                stops.append(stop)
            for row in page:
                existing = rows.get((row.segment, row.index))
                if existing is None or not existing.sound:
                    rows[row.segment, row.index] = row

        await on_each(committers, list_disk)
        chosen = sorted(rows)
        if stops:  # the next page starts where the slowest disk stopped
            chosen = [key for key in chosen if key <= min(stops)]
        after, after_index = min(stops) if stops else (b"", 0)
        return ListHeldReply(
            fragments=tuple(rows[key] for key in chosen),
            end=not stops,
            after=after,
            after_index=after_index,
        )

    # --- fetching

    async def _fetch(
        self, _context: Context, request: FetchFragments, _payload: Buffer
    ) -> FetchReply:
        if len(request.fragments) > FETCHES_MAX:
            raise Malformed(f"at most {FETCHES_MAX} fragments can be fetched at once")
        wanted = {(fetch.segment, fetch.index): fetch for fetch in request.fragments}
        done = await self._read_back(wanted)
        missing = [name for name in wanted if name not in done]
        copied: dict[_Key, int] = {}
        longest = max(
            (-(-f.segment_length // max(1, f.data)) for f in request.fragments), default=1
        )
        lanes = min(
            FETCHES_PER_DISK * len(self._committers()), FETCHING_BYTES_MAX // (longest or 1)
        )

        async def fetch(name: _Key) -> None:
            try:
                copied[name] = await self._store(wanted[name])
            except (NotFound, Corrupt) as error:
                done[name] = Fetched(error=str(error), lost=True)
            except CfsError as error:
                done[name] = Fetched(error=str(error))

        # In the order of the request, which is close to that of the sources' logs.
        await run_until_error(fetch, missing, at_once=max(FETCHES_AT_ONCE, lanes))
        stored = await self._read_back(copied)  # at the end, so that the heads move back only once
        for name, size in copied.items():
            failure = f"{_name(wanted[name])} was stored and cannot be read back: check the disk"
            answer = stored.get(name) or Fetched(error=failure)
            done[name] = answer if answer.error else Fetched(digest=answer.digest, copied=size)
        return FetchReply(fragments=tuple(done[f.segment, f.index] for f in request.fragments))

    async def _store(self, wanted: Fetch) -> int:
        """Obtain a fragment and store it; return the number of bytes."""
        if wanted.index >= wanted.data + wanted.parity:
            raise Corrupt(f"{_name(wanted)} has another profile than the rest of its segment")
        payload = await self._obtain(wanted)
        header = PutFragment(
            segment=wanted.segment,
            index=wanted.index,
            data=wanted.data,
            parity=wanted.parity,
            segment_length=wanted.segment_length,
            raw_bytes=wanted.raw_bytes,
            sealed_bytes=wanted.sealed_bytes,
            repair=True,
        )
        if isinstance(payload, Stub):
            assert self._tier is not None
            return await self._tier.adopt(header, payload)
        await self._put(None, header, payload)  # type: ignore[arg-type]
        return len(payload)

    async def _read_back(self, names: Collection[_Key]) -> dict[_Key, Fetched]:
        """Verify fragments on disk; return digests or errors, and omit those missing or damaged."""
        intact, errors = await read_back(self._committers(), names)
        done = {name: Fetched(error=str(error)) for name, error in errors.items()}
        for segment, index, entry in intact:
            try:
                # A stub whose object may be deleted must not count as a copy.
                tier = self._tier if entry.stub else None
                if tier is None or await tier.accepts(Stub.decode(entry.stub)):
                    done[segment, index] = Fetched(digest=digest_of(entry))
            except CfsError as error:
                done.setdefault((segment, index), Fetched(error=str(error)))
        return done

    async def _obtain(self, wanted: Fetch) -> Buffer | Stub:
        """Copy a fragment from a node that has it, or rebuild it from the segment's other ones."""
        profile = Profile(wanted.data, wanted.parity)
        failed: _Failures = {}
        for node, index in wanted.holders:
            if profile.data == 1 or index == wanted.index:
                payload = await self._get(node, wanted, index, failed)
                if payload is not None:
                    return payload
        columns: dict[int, Buffer] = {}
        if profile.data > 1:
            columns = await self._columns(wanted, profile.data, failed)
            if len(columns) == profile.data:
                rebuild = erasure.reconstruct
                if wanted.segment_length < _HOP_BYTES:
                    return rebuild(wanted.index, columns, profile)
                return await self._threads.run(rebuild, wanted.index, columns, profile)
        if self._tier is not None and (stub := stub_among(failed.values())) is not None:
            return stub.for_fragment(wanted.index)
        return await self._salvage(wanted, columns, failed)

    async def _salvage(
        self, wanted: Fetch, columns: Mapping[int, Buffer], failed: _Failures
    ) -> Buffer:
        """Rebuild a fragment from the good blocks of damaged ones. Raises NotFound, Unavailable."""
        profile = Profile(wanted.data, wanted.parity)
        read, damaged = partial(self._read, wanted.segment), damaged_among(failed)
        if salvaged := await salvage(read, columns, damaged, profile, wanted.segment_length):
            return salvaged[wanted.index]
        for error in failed.values():
            if not isinstance(error, NotFound | Corrupt):
                raise Unavailable(f"{_name(wanted)} cannot be fetched now: {error}")
        raise NotFound(
            f"{_name(wanted)} cannot be rebuilt: {len(columns)} good fragments of the "
            f"{profile.data} needed are left"
        )

    async def _columns(self, wanted: Fetch, need: int, failed: _Failures) -> dict[int, Buffer]:
        """Read `need` other fragments of the segment, or all that can be read."""
        columns: dict[int, Buffer] = {}
        untried = [holder for holder in wanted.holders if holder[1] != wanted.index]

        async def read(holder: tuple[int, int]) -> None:
            if (payload := await self._get(holder[0], wanted, holder[1], failed)) is not None:
                columns[holder[1]] = payload

        while untried and len(columns) < need:
            chosen: dict[int, tuple[int, int]] = {}
            for holder in untried:
                if len(columns) + len(chosen) < need:
                    chosen.setdefault(holder[1], holder)
            await run_all(read, chosen.values())
            untried = [h for h in untried if h[1] not in columns and h not in chosen.values()]
        return columns

    async def _get(self, node: int, wanted: Fetch, index: int, failed: _Failures) -> Buffer | None:
        """Read a whole fragment, or note the error."""
        length = erasure.fragment_length(wanted.segment_length, Profile(wanted.data, wanted.parity))
        try:
            payload = await self._read(wanted.segment, (node, index))
        except CfsError as error:
            failed[node, index] = error
            return None
        if len(payload) != length:
            failed[node, index] = Corrupt(f"{len(payload)} bytes of {_name(wanted)}, not {length}")
            return None
        return payload

    async def _read(
        self, segment: bytes, location: Location, at: int = 0, length: int = 0
    ) -> Buffer:
        """Read from another node, or from a failing disk of this one; by default to the end."""
        node, index = location
        if node != self._node_id:
            request = GetFragment(
                segment=segment, index=index, offset=at, length=length, background=True
            )
            payload: Buffer
            _, payload = await self._calls.call(node, STORE_GET, request, timeout_s=GET_S)
            return payload
        with searching(self._committers()):
            if (located := await locate(self._committers, segment, index)) is None:
                raise NotFound(f"fragment {segment.hex()}.{index} is not here")
            committer, length = located.committer, length or located.entry.payload_length
            async with committer.elevator.turn(located.entry):
                return (await committer.read(committer.disk.read, segment, index, at, length))[1]

    # --- fencing and dropping

    async def _fence(self, _context: Context, request: FenceAt, _payload: Buffer) -> Empty:
        await self._hold_epoch(request.epoch)

        async def fence(committer: Committer) -> None:
            try:  # a barrier: all puts admitted earlier are ahead in the queue
                await committer.submit(Delete(segments=()))
            except CfsError:
                if committer.disk.usable:
                    raise

        await on_each(self._committers(), fence)
        return Empty()

    async def _drop(self, _context: Context, request: DropFragments, _payload: Buffer) -> DropReply:
        stocks = await self._stocks(request.proofs)
        for proof in request.proofs:
            self._check_surplus(proof, stocks)
        dropped = kept = 0

        async def drop(committer: Committer) -> None:
            nonlocal dropped, kept
            disk = committer.disk
            if not disk.usable:
                return
            compared = await committer.call(_compare, disk, request.proofs)
            same = [proof for proof, matches in compared if matches]
            kept += len(compared) - len(same)
            for proof in same:  # the map may have changed meanwhile
                self._check_surplus(proof, stocks)
            if same:
                await committer.submit(
                    Delete(segments=(), fragments=tuple((p.segment, p.index) for p in same))
                )
                dropped += len(same)

        await on_each(self._committers(), drop)
        return DropReply(dropped=dropped, kept=kept)

    async def _stocks(self, proofs: Sequence[Proof]) -> dict[bytes, _Stock]:
        """Return what would stay of the segments in whose groups this node is still a member."""
        stocks: dict[bytes, _Stock] = {}
        for segment in sorted({proof.segment for proof in proofs}):
            if self._stack(segment).positions:
                found = await held(
                    lambda: [c for c in self._committers() if c.disk.is_sound], segment
                )
                leaving = {proof.index for proof in proofs if proof.segment == segment}
                data = max((each.entry.data for each in found), default=0)
                stocks[segment] = data, {each.number for each in found} - leaving
        return stocks

    def _check_surplus(self, proof: Proof, stocks: Mapping[bytes, _Stock]) -> None:
        """Raise Refused if this node's map assigns a fragment to it."""
        stack, stock = self._stack(proof.segment), stocks.get(proof.segment)
        if stack.positions and (stock is None or not stack.is_surplus(proof.index, *stock)):
            raise Refused(
                f"this node is a member of placement group {stack.group}: nothing is dropped"
            )

    def _stack(self, segment: bytes) -> Stack:
        if len(segment) != SEGMENT_ID_BYTES:
            raise Malformed(f"a segment id has {SEGMENT_ID_BYTES} bytes")
        cluster_map = self._cluster_map()
        if cluster_map is None or not cluster_map.placement:
            raise Unavailable("this node has no cluster map yet")
        return Stack(cluster_map, self._node_id, segment)


def page_of(
    disk: Disk, request: ListHeld, limit: int, disks: int = 1
) -> tuple[list[Held], _Key | None]:
    """List a batch of fragments in some placement groups, with the next cursor or None."""
    groups = frozenset(request.groups)
    rows: list[Held] = []
    sound, omit = disk.is_sound, request.omit
    tracked = omit is not None and disk.index.tracks(omit)
    scan = disk.index.misencoded if tracked else disk.index.after
    entries = scan(request.after, request.after_index)
    for scanned, (segment, index, entry) in enumerate(entries, start=1):
        omitted = omit is not None and omit.matches(
            segment, entry.data, entry.parity, entry.segment_length
        )
        if (
            not omitted
            and placement_group_of(segment, request.group_count, request.classes) in groups
        ):
            rows.append(
                Held(
                    segment=segment,
                    index=index,
                    data=entry.data,
                    parity=entry.parity,
                    segment_length=entry.segment_length,
                    length=entry.payload_length,
                    raw_bytes=entry.raw_bytes,
                    sealed_bytes=entry.sealed_bytes,
                    digest=digest_of(entry),
                    sound=sound,
                    written_ms=entry.written_ns // 1_000_000,
                    tiered=bool(entry.stub),
                )
            )
        if len(rows) >= limit or scanned * disks >= PAGE_SCANNED_MAX:
            return rows, (segment, index)
    return rows, None


def digest_of(entry: FragmentEntry) -> bytes:
    """Return a digest of a fragment's block checksums and coding parameters."""
    length, block_crcs = entry.contents
    form = f"{entry.data} {entry.parity} {entry.segment_length} {length} "
    return blake2b(form.encode() + block_crcs, digest_size=DIGEST_BYTES).digest()


def _compare(disk: Disk, proofs: Sequence[Proof]) -> list[tuple[Proof, bool]]:
    """Return the proofs of a disk's fragments, each with whether its digest matches."""
    entries = ((proof, disk.index.get(proof.segment, proof.index)) for proof in proofs)
    return [(proof, digest_of(entry) == proof.digest) for proof, entry in entries if entry]


def _name(wanted: Fetch) -> str:
    return f"fragment {wanted.segment.hex()}.{wanted.index}"
