"""Makes a new volume key, seals anew what older ones have sealed, and retires them: `reseal`.

Every shard is asked for the pages that refer to such chunks, live ones and those that snapshots
keep; the trash is among the live ones. Their bytes are opened, sealed with the new key, stored like
any others, and the pages switched (`cfs.core.meta.resealing`). The collector frees what nothing
refers to any more.

Once a pass finds nothing, the shards are told to take no extents of the older keys. If another pass
then finds nothing either, the root group forgets the keys.

The cursor is the version of the new key. Nothing else is remembered: what is done is not found
again, whoever leads and however often.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.core.api.meta import Extent, ExtentKind
from cfs.core.api.methods import Internal
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import Sealed, Sealer
from cfs.core.errors import Condemned, Corrupt, NotFound, Refused, Unavailable
from cfs.core.ids import ChunkId, ShardId, group_of
from cfs.core.levels import Newer
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import queries
from cfs.core.meta.resealing import Old, OldPage
from cfs.core.root import commands
from cfs.core.root.nodes import read_settings
from cfs.core.root.records import get_counters
from cfs.core.root.sites import read_site
from cfs.fs.data.fragments import Segment
from cfs.fs.root.all_shards import AllShards
from cfs.fs.root.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.keys.vault import Vault
from cfs.fs.root.replica import RootReplica
from cfs.fs.root.segments.relocator import DataPath, Relocator
from cfs.fs.root.segments.sweep import Shards
from cfs.net.ports import Threads

LEVEL = 2
"""With which the commands of shards came."""
ASK_S = 10.0
COMMAND_S = 15.0
ASKING_SHARE = 0.2
"""Part of the time in which a shard looks through its pages."""
PAUSE_S = 2.0
"""Between passes: mounts take the new key over in that time."""
KNOWN_MAX = 65_536
"""Chunks sealed anew that are remembered, about 30 MiB: copies by reference are sealed once."""


@dataclass(slots=True)
class _Work:
    """One run of the job."""

    context: JobContext
    sealer: Sealer
    chunks: int = 0
    known: OrderedDict[bytes, ChunkRef] = field(default_factory=OrderedDict)
    """By the id of the chunk that it is instead of."""
    unreadable: set[bytes] = field(default_factory=set)


class Resealer:
    """See the module. `kind` is to be registered."""

    def __init__(
        self, *, replica: RootReplica, vault: Vault, shards: Shards, data: DataPath,
        threads: Threads,
    ) -> None:  # fmt: skip
        self._replica = replica
        self._vault = vault
        self._shards = shards
        self._all = AllShards(shards, lambda: replica.cluster().shard_count)
        self._relocator = Relocator(shards=shards, data=data)
        self._uploader = data.uploader
        self._threads = threads
        self.kind = JobKind(
            name="reseal",
            run=self.run,
            key=lambda _spec: "reseal",
            check=self._check,
            rate=lambda: read_settings(replica.state).move_rate,
        )

    def _check(self, _spec: dict[str, Any]) -> None:
        levels.require(LEVEL, self._replica.require().level, "sealing data anew")
        site = read_site(self._replica.state)
        if site is not None:
            raise Refused(
                f"site {site.peer} has data sealed with the same keys, which must stay for it"
            )

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Seal anew until nothing is left, then retire the older keys."""
        self._check(job.spec)
        await self._relocator.ready()
        current = int(job.cursor or 0) or await self._new_key()
        context.advance(0, cursor=b"%d" % current)
        keys = self._vault.volume_keys(await self._replica.read())
        work = _Work(context, Sealer(keys, current))
        while True:
            while await self._pass(work, current):  # noqa: ASYNC110 - mounts take the key over
                await trio.sleep(PAUSE_S)
            if work.unreadable:
                raise Corrupt(
                    f"{len(work.unreadable)} chunks cannot be read, so their keys are kept: "
                    "cfs admin scrub --deep names the files"
                )
            context.message = "retiring older keys"
            command = shard_commands.RetireKeys(below=current)
            await self._all.command(command, timeout_s=COMMAND_S)
            if not await self._pass(work, current) and not work.unreadable:
                break
        retired = await self._replica.propose(commands.RetireVolumeKeys(below=current))
        if self._replica.require().level >= levels.SITE_CONTROLS:
            await self._all.scan(
                lambda at: shard_commands.PurgeRetired(after=at), timeout_s=COMMAND_S
            )
        context.total = context.done
        return {
            "version": current, "chunks": work.chunks, "bytes": context.done,
            "retired_keys": retired,
        }  # fmt: skip

    async def _new_key(self) -> int:
        async with self._vault.changing:
            version = get_counters(await self._replica.read()).key_version + 1
            blob = self._vault.new_volume_key(version)
            return await self._replica.propose(commands.AddVolumeKey(version=version, blob=blob))

    async def _pass(self, work: _Work, current: int) -> int:
        """Go through all shards; give how many extents were found that could be switched."""
        found = 0
        count = self._replica.cluster().shard_count
        for shard in range(count):
            work.context.message = f"shard {shard} of {count}"
            after = b""
            while True:
                began = trio.current_time()
                reply = await self._ask(shard, Old(below=current, after=after))
                asked_s = trio.current_time() - began
                if reply.pages:
                    found += await self._reseal(work, shard, reply.pages)
                after = reply.after
                if not after:
                    break
                await trio.sleep(asked_s / ASKING_SHARE - asked_s)
        return found

    async def _ask(self, shard: int, query: Old) -> Any:
        group = group_of(ShardId(shard))
        request = Internal(group=group, command=queries.encode(query), read=True)
        reply = await self._shards.call(group, "meta.internal", request, timeout_s=ASK_S)
        return queries.decode_old(reply.result)

    async def _reseal(self, work: _Work, shard: int, pages: Sequence[OldPage]) -> int:
        """Seal the chunks of some pages anew and have the pages refer to them."""
        extents = {bytes(e.chunk_id): e for page in pages for e in page.extents}
        missing = [
            extent
            for chunk_id, extent in extents.items()
            if chunk_id not in work.known and chunk_id not in work.unreadable
        ]
        await work.context.pace(2 * sum(extent.stored for extent in missing))
        sealed = await self._read(work, missing)
        if sealed:
            anew = await self._threads.run(_seal_anew, work.sealer, sealed)
            damaged = {bytes(chunk.chunk_id) for chunk in sealed} - anew.keys()
            work.unreadable |= damaged
            work.context.findings += len(damaged)
            refs = await self._uploader.pack(list(anew.values()))
            work.known.update(zip(anew, refs, strict=True))
            work.chunks += len(anew)
            work.context.advance(sum(len(chunk.blob) for chunk in sealed))
        chunks = tuple((c, work.known[c]) for c in extents if c in work.known)
        while len(work.known) > KNOWN_MAX:
            work.known.popitem(last=False)
        if not chunks:
            return 0
        command = shard_commands.Reseal(pages=tuple(page.key for page in pages), chunks=chunks)
        try:
            await self._shards.command(group_of(ShardId(shard)), command, timeout_s=COMMAND_S)
        except Condemned as error:
            self._uploader.forget(error.detail.get("segments", ()))
            raise Unavailable("a new segment was collected meanwhile: again") from error
        return len(chunks)

    async def _read(self, work: _Work, extents: Iterable[Extent]) -> list[Sealed]:
        """Read chunks as they are sealed; those that cannot be read are findings."""
        sealed: list[Sealed] = []
        segments: dict[Segment, dict[int, Extent]] = {}
        for e in extents:
            if e.kind is ExtentKind.INLINE:
                sealed.append(Sealed(ChunkId(e.chunk_id), e.key_version, e.raw, e.inline))
            else:
                segment = Segment(e.segment, Profile(e.data, e.parity), e.segment_length)
                segments.setdefault(segment, {})[e.at] = e
        for segment, wanted in segments.items():
            try:
                sealed += await self._relocator.read(segment, wanted.keys())
            except (Corrupt, NotFound, Newer) as error:
                work.unreadable |= {bytes(e.chunk_id) for e in wanted.values()}
                work.context.findings += len(wanted)
                work.context.last_error = f"segment {segment.segment_id.hex()}: {error}"
        return sealed


def _seal_anew(sealer: Sealer, chunks: Iterable[Sealed]) -> dict[bytes, Sealed]:
    """Give chunks, by their ids, sealed with the key in force; those that do not open are left out.

    Raises Newer.
    """
    anew: dict[bytes, Sealed] = {}
    for chunk in chunks:
        with contextlib.suppress(Corrupt):
            plain = sealer.open(chunk.chunk_id, chunk.key_version, chunk.raw, chunk.blob)
            anew[chunk.chunk_id] = sealer.seal(plain)
    return anew
