"""Client-side quota enforcement: a file grows only into space reserved by its metadata shard.

A write beyond a file's size is accepted only below the file's *charge*, a quota reservation
(`cfs.core.api.quota.Charge`). EDQUOT is therefore reported by `write`, never by a later `fsync`. A
charge lasts as long as the WRITE lease it was granted under. Its unused part is released when the
file goes idle, or when another file would be refused. Files without a quota need no charge. Under a
quota, new inodes are created synchronously, so the shard can refuse them immediately.

Each shard reports its limited quota domains (`GetLimits`) once per version, and every mutation
reply carries the current version. A limit takes effect only while no client holds a WRITE lease,
and leases are granted in mutation replies. So under any lease the last version seen is recent
enough. `cfs.core.meta.credit` covers the changes that outlive their lease.
"""

from __future__ import annotations

import errno
import math
from functools import partial

import trio
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Lease
from cfs.core.api.methods import META_LIMITS, ROOT_QUOTA
from cfs.core.api.quota import (
    EVERY_TREE,
    GROUP,
    TREE,
    UNLIMITED,
    USER,
    VOLUME,
    Charge,
    Domain,
    GetLimits,
    GetLimitsReply,
    GetQuota,
    GetQuotaReply,
)
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import ROOT_GROUP
from cfs.core.meta import change, quota
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.space import Totals
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.shards.router import Router
from cfs.fs.client.shards.session import Session
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks

WINDOW = 4 << 20
"""Bytes of quota reserved ahead of a growing file when plenty is available.

This is the size of one segment.
"""
POLL_S = 0.3
IDLE_POLLS = 2
"""Periodic checks without growth after which a clean file gives up its unused reserved quota."""
OPEN_IDLE_POLLS = 8
RETRY_FOR_S = 1.0
"""How long a refused quota reservation is retried, so that other clients can release theirs."""
RETRY_PAUSE_S = 0.2
FULL_S = 6.0
"""How long an exhausted quota makes new space reservations fail without retries.

It counts from the first refusal, and applies once the retries are used up.
"""


class _Reservation:
    """Tracks the growth of a file with reserved quota, so that unused quota can be released.

    The values are those of the last poll.
    """

    __slots__ = ("file", "polls", "size", "wanted")

    def __init__(self, file: File, wanted: int = 0) -> None:
        self.file = file
        self.wanted = wanted
        """The end offset of an imminent write, up to which the file's quota stays reserved."""
        self.size = file.size
        self.polls = 0


class Quotas:
    """This client's cache of quota limits, and the reservations of its files."""

    def __init__(self, session: Session, router: Router, replies: Replies, cache: Cache) -> None:
        self._session = session
        self._router = router
        self._replies = replies
        self._cache = cache
        self._cached_limits: dict[int, tuple[int, frozenset[Domain]]] = {}
        self._charged: dict[File, _Reservation] = {}
        self._refused: dict[tuple[Domain, ...], float] = {}
        """When a space reservation first failed, by combination of user, group and tree quota."""
        self._retrying: dict[int, float] = {}
        """When the reservation of each inode first failed. The retries may outlast its lease."""
        self._added = trio.Event()
        """Set when `_charged` or `_retrying` gains an entry."""
        self._timeout_s = 60.0

    def start(self, nursery: trio.Nursery) -> None:
        """Start the task that releases unused quota reservations."""
        nursery.start_soon(self._run)

    # --- limits

    def limited(self, shard: int, *domains: Domain) -> bool | None:
        """Return whether any given user, group or tree has a quota in a shard; None if uncached."""
        version = self._version(shard)
        if not version:
            return False
        cached = self._cached_limits.get(shard)
        if cached is None or cached[0] < version or version < 0:
            return None
        if EVERY_TREE in cached[1] and any(domain.kind == TREE for domain in domains):
            return True
        return not cached[1].isdisjoint(domains)

    async def fetch_limits(self, shard: int, deadline: float) -> None:
        """Fetch which users, groups and directory trees have quotas in a shard, unless cached."""
        if self.limited(shard) is not None:
            return
        request = GetLimits(shard=shard)
        reply: GetLimitsReply = await self._session.read(
            shard, META_LIMITS, request, deadline=deadline
        )
        self._cached_limits[shard] = reply.version, frozenset(reply.domains)
        state = self._session.shard_state(shard)
        if state is not None:
            state.limits = max(state.limits, reply.version)

    def _version(self, shard: int) -> int:
        """Return the version of a metadata shard's quota limits; 0 for no limits, -1 if unknown."""
        state = self._session.shard_state(shard)
        return -1 if state is None else state.limits

    def may_create(self, shard: int, directory: Attr, op: meta.Create) -> bool:
        """Return whether a new inode in the directory is subject to no quota."""
        if not self._version(shard):
            return True
        inherited = change.inherit(directory, op)
        fields = (inherited[name] for name in ("project", "uid", "gid", "volume"))
        return self.limited(shard, *quota.domains_of(*fields)) is False

    def may_add_to(self, shard: int, attr: Attr) -> bool:
        """Return whether a link or an extended attribute of an inode is subject to no quota."""
        return not attr.volume or self.limited(shard, Domain(VOLUME, attr.volume)) is False

    def may_set(self, shard: int, attr: Attr, op: meta.SetAttr, charged: int) -> bool:
        """Return whether an attribute change adds no usage to any quota."""
        if not self._version(shard):
            return True
        gaining: tuple[Domain, ...] = ()
        if op.size is not None and op.size > max(attr.size, charged):
            gaining = quota.domains(attr)
        if op.uid is not None and op.uid != attr.uid:
            gaining += (Domain(USER, op.uid),)
        if op.gid is not None and op.gid != attr.gid:
            gaining += (Domain(GROUP, op.gid),)
        return not gaining or self.limited(shard, *gaining) is False

    # --- growing

    def admits(self, file: File, end: int) -> bool:
        """Return whether quotas allow a write up to offset `end` without a new reservation."""
        if end <= file.size or end <= file.charged:
            return True
        shard = file.inode.shard
        if not self._version(shard):
            return True
        attr = file.inode.attr
        return attr is not None and self.limited(shard, *quota.domains(attr)) is False

    async def reserve(self, file: File, end: int, deadline: float, *, ahead: int = WINDOW) -> None:
        """Reserve quota for a file to grow to `end`, plus `ahead` bytes if available.

        Raises EDQUOT, ENOENT.
        """
        await self.fetch_limits(file.inode.shard, deadline)
        attr = file.inode.attr
        owners = quota.domains(attr) if attr is not None else ()
        while True:
            try:
                async with file.acquiring:  # serialize charges: the last one wins
                    if self.admits(file, end) or await self._charge(file, end, ahead, deadline):
                        self._refused.pop(owners, None)
                        self._retrying.pop(file.ino, None)
                    return
            except FsError as error:
                if error.errno != errno.EDQUOT:
                    raise
                now = trio.current_time()
                refused_s = now - self._refused.get(owners, -math.inf)
                # Another file's success clears `_refused`, so each file also has its own limit.
                first_refusal = self._retrying.setdefault(file.ino, now)
                self._added.set()
                if RETRY_FOR_S <= refused_s < FULL_S or now - first_refusal >= 2 * RETRY_FOR_S:
                    del self._retrying[file.ino]
                    raise
            await self._trim(file)
            if refused_s >= RETRY_FOR_S:
                self._refused[owners] = now
            if now > first_refusal or refused_s < RETRY_FOR_S:
                await trio.sleep(RETRY_PAUSE_S)

    async def _charge(self, file: File, end: int, ahead: int, deadline: float) -> bool:
        """Reserve quota for a file; return False if its lease was lost. Raises EDQUOT."""
        shard = file.inode.shard
        op = Charge(ino=file.ino, size=end, want=end + ahead)
        with self._replies.request() as token:
            try:
                _, result = await self._session.mutate(shard, op, deadline=deadline)
            except FsError as error:
                if error.errno != errno.ESTALE:
                    raise
                self._cache.forget(file.ino)  # the lease was lost; acquire it again
                return False
            attr = result.attrs[0]
            held = self._cache.store_attr(attr, 0, token)
            if held is not None and file.inode.modes & Lease.WRITE:
                file.charged = max(file.charged, attr.charged)
                self._charged[file] = _Reservation(file, end)
                self._added.set()
        return True

    async def cap_totals(self, totals: Totals, attr: Attr, deadline: float) -> Totals:
        """Return the cluster's space statistics, capped by an inode's volume and quota tree."""
        call = partial(self._router.call, ROOT_GROUP, ROOT_QUOTA, deadline=deadline)
        if attr.volume:
            reply: GetQuotaReply = await call(GetQuota(tree=0, volume=attr.volume))
            totals = _capped(replace(totals, inodes=reply.inodes), reply)
        if attr.project:
            totals = _capped(totals, await call(GetQuota(tree=attr.project)))
        return totals

    # --- releasing reservations

    async def _run(self) -> None:
        async def step() -> None:
            if not self._charged and not self._retrying:
                self._added = trio.Event()
                await self._added.wait()
                return
            horizon = trio.current_time() - FULL_S  # older retries belong to cancelled writes
            self._retrying = {ino: at for ino, at in self._retrying.items() if at > horizon}
            async with open_tasks() as nursery:
                for file, reservation in list(self._charged.items()):
                    if self._has_ended(reservation):
                        del self._charged[file]
                    elif self._is_idle(reservation):
                        del self._charged[file]
                        nursery.start_soon(self._release, file)

        await run_periodically(step, POLL_S, wait_first=True)

    def _has_ended(self, reservation: _Reservation) -> bool:
        file = reservation.file
        leased = file.inode.file is file and file.inode.modes & Lease.WRITE
        return not leased or not file.charged

    def _is_idle(self, reservation: _Reservation) -> bool:
        file = reservation.file
        if file.unclean or file.size != reservation.size:
            reservation.size, reservation.polls = file.size, 0
            return False
        reservation.polls += 1
        return reservation.polls >= (OPEN_IDLE_POLLS if file.opens else IDLE_POLLS)

    async def _trim(self, requester: File) -> None:
        """Release the quota that other files have reserved beyond their sizes."""
        async with open_tasks() as nursery:
            for reservation in list(self._charged.values()):
                if reservation.file is not requester and not self._has_ended(reservation):
                    nursery.start_soon(self._trim_one, reservation)

    async def _trim_one(self, reservation: _Reservation) -> None:
        file = reservation.file
        async with file.acquiring:
            file.end_intake()
            needed = max(file.size, reservation.wanted)
            if file.charged > needed:
                file.charged = needed  # a write beyond this waits, then reserves again
                await self._reduce_charge(file, needed)

    async def _release(self, file: File) -> None:
        async with file.acquiring:
            if file.unclean:
                self._charged.setdefault(file, _Reservation(file))
                self._added.set()
                return
            file.charged = 0  # later writes reserve again, ordered after this release
            await self._reduce_charge(file, 0)

    async def _reduce_charge(self, file: File, size: int) -> None:
        """Reduce a file's quota reservation to `size`."""
        deadline = trio.current_time() + self._timeout_s
        op = Charge(ino=file.ino, size=size, want=size)
        try:
            await self._session.mutate(file.inode.shard, op, deadline=deadline)
        except CfsError as error:
            LOG.debug("charge_kept", ino=file.ino, error=str(error))  # ends with the lease


def _capped(totals: Totals, limit: GetQuotaReply) -> Totals:
    if limit.bytes_max != UNLIMITED:
        free = max(0, limit.bytes_max - limit.bytes)
        totals = replace(
            totals, capacity=limit.bytes_max, free=free, available=min(free, totals.available)
        )
    if limit.inodes_max != UNLIMITED:
        used = min(limit.inodes, limit.inodes_max)
        totals = replace(totals, inodes=used, inodes_max=limit.inodes_max)
    return totals
