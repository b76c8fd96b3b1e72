"""Serves the dedupe index over all disks of a node.

The first byte of a chunk's id is its *bucket*, and a hash gives each bucket a disk. A lookup asks
the disks that have ever had the bucket: one, or a few after disks were added.

A client waits at most `FIND_S` for its answer, and not at all for a disk that is sampling.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from hashlib import blake2b

import trio

from cfs.core.api.meta import Empty
from cfs.core.api.methods import STORE_FIND, STORE_FORGET, STORE_PUBLISH
from cfs.core.api.scrub import ForgetEntries
from cfs.core.api.store import CHUNKS_MAX, ChunkRef, FindChunks, FindChunksReply, PublishChunks
from cfs.core.errors import Malformed, Unavailable
from cfs.core.ids import ALL_VOLUMES, CHUNK_ID_BYTES, chunk_key, first_key_version
from cfs.fs.store.committer import Committer
from cfs.fs.store.confinement import may_publish, scope_of
from cfs.fs.store.dedupe.table import is_hook
from cfs.fs.store.volume_space import VolumeSpace
from cfs.net.handlers import Context, Handler, handles

FIND_S = 1.0
"""Half of the clients' timeout, after which they would stop asking this node."""
LOOKUPS_MAX = 256
"""The lookups that may wait for one disk."""


class _Lane:
    """The lookups of one disk, which take one of its threads at a time."""

    def __init__(self) -> None:
        self.turn = trio.Lock()
        self.waiting = 0
        self.began = math.inf
        """The start of the running lookup. A task holds `turn` slightly before it begins."""

    @property
    def is_open(self) -> bool:
        is_stuck = trio.current_time() > self.began + FIND_S
        return self.waiting < LOOKUPS_MAX and not is_stuck


class DedupeService:
    """The handlers of `store.find`, `store.publish` and `store.forget`."""

    def __init__(self, committers: Callable[[], Sequence[Committer]], space: VolumeSpace) -> None:
        self._committers = committers
        self._space = space
        self._lanes: dict[bytes, _Lane] = {}
        self.handlers: Mapping[str, Handler] = {
            **handles(STORE_FIND, self._find),
            **handles(STORE_PUBLISH, self._publish),
            **handles(STORE_FORGET, self._forget),
        }

    async def _find(self, context: Context, request: FindChunks, _: object) -> FindChunksReply:
        committers = self._committers()
        if set(map(len, request.chunk_ids)) - {CHUNK_ID_BYTES}:
            raise Malformed(f"a chunk id has {CHUNK_ID_BYTES} bytes")
        _check_batch(context, len(request.chunk_ids))
        if not 0 <= request.volume < ALL_VOLUMES or not scope_of(context).covers(request.volume):
            return FindChunksReply(refs=(None,) * len(request.chunk_ids))
        version = first_key_version(request.volume)
        keys = [chunk_key(chunk_id, version) for chunk_id in request.chunk_ids]
        disks = {committer.disk.disk_id: committer for committer in committers}
        ids = tuple(sorted(disks))
        found: dict[Committer, dict[bytes, ChunkRef]] = {committer: {} for committer in committers}
        wanted: dict[Committer, list[bytes]] = {}
        holders = {}
        for key in keys:
            ranked = map(disks.__getitem__, _ranked(ids, key[0]))
            holders[key] = [c for c in ranked if c.disk.dedupe.may_hold(key)]
            for committer in holders[key]:
                if ref := committer.disk.dedupe.recent(key):
                    found[committer][key] = ref
                    self._preload([ref] if is_hook(key) else [])
                    break
                wanted.setdefault(committer, []).append(key)
        awaited = [
            self._ask(committer, some, found[committer]) for committer, some in wanted.items()
        ]
        with trio.move_on_after(FIND_S):
            for done in awaited:
                if done is not None:
                    await done.wait()
        return FindChunksReply(
            refs=tuple(
                next((found[c][key] for c in holders[key] if key in found[c]), None) for key in keys
            )
        )

    def _ask(
        self, committer: Committer, keys: list[bytes], hits: dict[bytes, ChunkRef]
    ) -> trio.Event | None:
        """Start a lookup that adds to `hits`; return its end if the client should wait for it."""
        dedupe, done = committer.disk.dedupe, trio.Event()
        if is_sampling := dedupe.is_sampling:
            keys = [key for key in keys if is_hook(key)]

        def look_up() -> None:
            hits.update(dedupe.find(keys))

        def finish() -> None:
            done.set()
            self._preload(list(hits.values())[:1])

        has_begun = keys and self._start(committer, look_up, finish)
        return done if has_begun and not is_sampling and not committer.latency.slow_ms else None

    def _preload(self, hits: list[ChunkRef]) -> None:
        """Preload the entries behind a hit on all disks: the client will probably ask for them."""
        for ref in hits:
            with suppress(Unavailable):
                for committer in self._committers():
                    if (dedupe := committer.disk.dedupe).wants_preload(ref.segment):
                        self._start(
                            committer, functools.partial(dedupe.preload, ref.segment), lambda: None
                        )

    def _start(
        self, committer: Committer, work: Callable[[], None], finish: Callable[[], None]
    ) -> bool:
        """Queue blocking work for a disk, unless that is stuck; return whether it was queued."""
        lane = self._lanes.setdefault(committer.disk.disk_id, _Lane())

        async def run() -> None:
            try:
                async with lane.turn:
                    lane.began = trio.current_time()
                    try:
                        await committer.threads.run(work)
                    finally:
                        lane.began = math.inf
            finally:
                lane.waiting -= 1
            finish()

        if not (lane.is_open and committer.start_soon(run)):
            return False
        lane.waiting += 1
        return True

    def _publish(self, context: Context, request: PublishChunks, _payload: object) -> Empty:
        usable = [c for c in self._committers() if c.disk.usable and not c.draining]
        if not usable:
            return Empty()
        _check_batch(context, len(request.refs))
        if not (scope := scope_of(context)).tenant or self._space.has_room(scope.volume):
            distribute([ref for ref in request.refs if may_publish(context, ref)], usable)
        return Empty()

    def _forget(self, _context: Context, request: ForgetEntries, _payload: object) -> Empty:
        for committer in self._committers():
            committer.disk.dedupe.forget_all(request.segments)
        return Empty()


def distribute(refs: Iterable[ChunkRef], committers: Sequence[Committer]) -> None:
    """Publish each entry on the disk of its bucket."""
    disks = {committer.disk.disk_id: committer.disk for committer in committers}
    ids = tuple(sorted(disks))
    for ref in refs:
        disks[_ranked(ids, ref.chunk_id[0])[0]].dedupe.publish((ref,))


@functools.lru_cache(maxsize=1024)
def _ranked(disk_ids: tuple[bytes, ...], bucket: int) -> list[bytes]:
    """Order the disks for a bucket, so that few buckets move when a disk comes or goes."""
    return sorted(disk_ids, key=lambda disk: blake2b(bytes([bucket]) + disk).digest())


def _check_batch(context: Context | None, count: int) -> None:
    """Refuse a tenant's request to the dedupe index that would hold up the event loop."""
    if count > CHUNKS_MAX and scope_of(context).tenant:
        raise Malformed(f"a request to the dedupe index names at most {CHUNKS_MAX} chunks")
