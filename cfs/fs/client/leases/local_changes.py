"""Applies metadata operations locally under WRITE leases and queues them for the shard.

Each operation is checked against the cache by the shard's own rules, updates the cache as the shard
will update its records (`core.meta.change`), and is queued. There is no await between the check and
the end of the update. Every inode involved must be write-leased, so no other client can see a
different state without a recall.

A method returns None if the operation cannot be applied locally; the caller then sends it
synchronously. `try_` methods also return None if they would have to wait; the others wait and
retry. Operations on protected inodes (`core.meta.protection`) always go to the shard.

If an operation must not survive a crash without a file's dirty data, a small amount of data is
queued ahead of it, and a larger amount is flushed first. A removal or rename must not survive
without any closed file's data (`ordering`); `ordered` says that the caller has seen to that.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Sequence

from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Lease
from cfs.core.errors import FsError
from cfs.core.meta import (
    access,
    acl,
    attributes,
    change,
    extents,
    namespace,
    renaming,
    volumes,
    xattrs,
)
from cfs.core.meta.entries import DOTS, NAME_BYTES_MAX, check_name
from cfs.core.meta.links import NLINK_MAX
from cfs.core.meta.spreading import SPREAD_XATTR
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.ordering import Ordering
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.buffers.quotas import Quotas
from cfs.fs.client.buffers.unlinked import Unlinked
from cfs.fs.client.buffers.writeback import Writeback
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.inode import UNREAD_NS, XATTR_CACHED_MAX, Inode
from cfs.fs.client.inodes.name import UNKNOWN_COOKIE, CachedEntry
from cfs.fs.client.inodes.xattr_names import XattrNames
from cfs.fs.client.leases.delegation import Delegations
from cfs.fs.client.leases.queue import Queue
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.leases.spread_check import SpreadCheck
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.shards.lane import Lane, PendingOp
from cfs.fs.client.shards.session import Session
from cfs.net.ports import WallClock

XATTRS_MAX = 32
"""Number of xattrs on an inode from which the client sends xattr changes synchronously.

The shard then enforces the limits.
"""
_HELD = Lease.READ | Lease.WRITE


class LocalChanges:
    """The metadata operations that can complete without a round trip to the shard."""

    def __init__(
        self,
        *,
        session: Session,
        leases: Leases,
        replies: Replies,
        cache: Cache,
        ownership: Ownership,
        writeback: Writeback,
        queue: Queue,
        delegations: Delegations,
        quotas: Quotas,
        clock: WallClock,
        xattr_names: XattrNames,
        unlinked: Unlinked,
        ordering: Ordering,
    ) -> None:
        self._ordering = ordering
        self._session = session
        self._leases = leases
        self._replies = replies
        self._cache = cache
        self._inodes = cache.inodes
        self._ownership = ownership
        self._writeback = writeback
        self._queue = queue
        self._delegations = delegations
        self._xattr_names = xattr_names
        self._quotas = quotas
        self._clock = clock
        self._unlinked = unlinked
        self._spread = SpreadCheck(session, cache, xattr_names, clock)
        self._directory_rename: PendingOp | None = None

    @property
    def directory_rename(self) -> PendingOp | None:
        """The last rename of a directory, unless it is durable.

        The client does not know the parents of an open file, so an fsync waits for any.
        """
        queued = self._directory_rename
        return None if queued is None or queued.over or queued.is_durable else queued

    def _watch_rename(self, moved: Inode) -> None:
        """Make fsync wait for the queued rename of a directory, and report its loss below it."""
        if (rename := moved.pending) is None or not stat.S_ISDIR(cached_attr(moved).mode):
            return
        self._directory_rename, on_reply = rename, rename.on_reply
        self._session.queue_log.moves_directory(rename.log_key)

        def replied(waiting: PendingOp) -> None:
            if (failure := waiting.failure) is not None:
                self._ownership.losses.note_rename(waiting.op.ino, failure)
            if on_reply is not None:
                on_reply(waiting)

        rename.on_reply = replied

    # --- creating

    async def create(self, op: meta.Create, deadline: float) -> Attr | None:
        """Create an inode in the cache under a lease; None if that is not possible.

        Raises as `Create`.
        """
        created = self.try_create(op)
        if created is None and await self._prepare((op.parent,), deadline):
            await self._quotas.fetch_limits(self._inodes[op.parent].shard, deadline)
            await self._delegations.reserve(self._inodes[op.parent].shard, deadline)
            if stat.S_ISDIR(op.mode):
                await self._spread.fetch(op.parent, deadline)
            created = self.try_create(op)
            if created is None and stat.S_ISDIR(op.mode):
                self._spread.record(self._inodes[op.parent])
        return created

    def try_create(self, op: meta.Create) -> Attr | None:
        """Create an inode if that needs no waiting."""
        lane = self._ready((op.parent, op.name))
        if lane is None:
            return None
        inode = self._inodes[op.parent]
        directory = cached_attr(inode)
        check_name(op.name)
        access.may_enter(directory, op.caller)
        if self._find(inode, op.name) is not None:
            raise FsError(errno.EEXIST)
        kind = namespace.check_new(op)
        access.may_make(directory, op)
        self._session.check_space(inode.shard)
        if not self._quotas.may_create(inode.shard, directory, op):
            return None
        is_directory = kind == stat.S_IFDIR
        if is_directory and self._spread.needs_leader(inode):
            return None
        ino = self._delegations.take_number(inode.shard)
        if not ino:
            return None
        now = self._clock.time_ns()
        self._put(lane, replace(op, ino=ino, time_ns=now, lease=int(_HELD)), (op.parent, ino))
        attr = Attr(
            ino=ino,
            **change.initial_fields(
                now,
                **change.inherit(directory, op),
                rdev=op.rdev,
                target=op.target,
                parent=op.parent if is_directory else 0,
            ),
        )
        created = self._inodes[ino]
        self._leases.created(created)
        created.attr = attr
        created.xattr_names = frozenset()
        created.complete = is_directory
        self._set_name(inode, op.name, ino, kind)
        self._count(inode, now, came=1, subdirectories=int(is_directory))
        if kind != stat.S_IFREG:
            self._delegations.keep(ino)
        return attr

    async def link(self, op: meta.Link, deadline: float) -> Attr | None:
        """Create a hard link in the cache under a lease; None if that is not possible.

        Raises as `Link`.
        """
        linked = self.try_link(op)
        if linked is None and await self._prepare((op.parent,), deadline):
            await self._flush(op.ino, deadline)
            linked = self.try_link(op)
        return linked

    def try_link(self, op: meta.Link) -> Attr | None:
        """Create a hard link if that needs no waiting."""
        lane = self._ready((op.parent, op.name))
        target = self._held(op.ino, lane) if lane is not None else None
        if lane is None or target is None:
            return None
        inode = self._inodes[op.parent]
        attr = cached_attr(target)
        check_name(op.name)
        access.may_enter(cached_attr(inode), op.caller)
        if stat.S_ISDIR(attr.mode):
            raise FsError(errno.EPERM)
        if self._find(inode, op.name) is not None:
            raise FsError(errno.EEXIST)
        if not attr.nlink:
            return None
        access.may_add(cached_attr(inode), op.caller)
        check_links(attr)
        self._session.check_space(inode.shard)
        volumes.check_same(attr, cached_attr(inode), op.ino)
        if not self._quotas.may_add_to(inode.shard, attr):
            return None
        if attr.project != cached_attr(inode).project or not self._queue_commit(op.ino):
            return None
        now = self._clock.time_ns()
        self._put(lane, replace(op, time_ns=now), (op.parent, op.ino))
        target.attr = attr = replace(attr, **change.links(attr, now, 1))
        self._set_name(inode, op.name, op.ino, stat.S_IFMT(attr.mode))
        self._count(inode, now, came=1, subdirectories=0)
        return attr

    # --- removing

    async def unlink(self, op: meta.Unlink, deadline: float) -> bool | None:
        """Unlink a non-directory in the cache under a lease; None if that is not possible.

        Raises as `Unlink`.
        """
        done = self.try_unlink(op)
        if done is None and self._delegations.wanted:
            await self._delegations.trees.take(op.parent, op.name, deadline)
        if done is None and await self._prepare((op.parent,), deadline):
            entry = self._find(self._inodes[op.parent], op.name)
            if entry is not None:
                await self._delegations.take_entry(op.parent, entry, deadline)
                if self._survives_unlink(entry.ino):
                    await self._flush(entry.ino, deadline)
            await self._order(op.parent, entry, deadline)
            done = self.try_unlink(op, ordered=True)
        return done

    def try_unlink(self, op: meta.Unlink, *, ordered: bool = False) -> bool | None:
        """Unlink a non-directory if that needs no waiting; return True on success."""
        lane = self._ready((op.parent, op.name))
        if lane is None:
            return None
        inode = self._inodes[op.parent]
        access.may_enter(cached_attr(inode), op.caller)
        entry = self._require(inode, op.name)
        if entry.kind == stat.S_IFDIR:
            raise FsError(errno.EISDIR)
        namespace.check_same(entry.ino, op.ino, op.name)
        return self._remove(lane, inode, entry, op, subdirectories=0, ordered=ordered)

    async def rmdir(self, op: meta.Rmdir, deadline: float) -> bool | None:
        """Remove an empty directory in the cache under a lease; None if that is not possible.

        Raises as `Rmdir`.
        """
        done = self.try_rmdir(op)
        if done is None and self._delegations.wanted:
            await self._delegations.trees.take(op.parent, op.name, deadline)
        if done is None and await self._prepare((op.parent,), deadline):
            entry = self._find(self._inodes[op.parent], op.name)
            if entry is not None:
                await self._delegations.entries.take(op.parent, entry, deadline)
            await self._order(op.parent, entry, deadline)
            done = self.try_rmdir(op, ordered=True)
        return done

    def try_rmdir(self, op: meta.Rmdir, *, ordered: bool = False) -> bool | None:
        """Remove an empty directory if that needs no waiting; return True on success."""
        lane = self._ready((op.parent, op.name))
        if lane is None or op.name in DOTS:
            return None
        inode = self._inodes[op.parent]
        access.may_enter(cached_attr(inode), op.caller)
        entry = self._require(inode, op.name)
        if entry.kind != stat.S_IFDIR:
            raise FsError(errno.ENOTDIR)
        namespace.check_same(entry.ino, op.ino, op.name)
        target = self._removable(entry.ino, lane)
        if target is None:
            return None
        access.may_remove(cached_attr(inode), cached_attr(target), op.caller)
        namespace.check_empty(cached_attr(target), entry.ino)
        return self._remove(lane, inode, entry, op, subdirectories=-1, ordered=ordered)

    def _remove(
        self,
        lane: Lane,
        inode: Inode,
        entry: CachedEntry,
        op: meta.Unlink | meta.Rmdir,
        *,
        subdirectories: int,
        ordered: bool,
    ) -> bool | None:
        target = self._removable(entry.ino, lane)
        if target is None:
            return None
        access.may_remove(cached_attr(inode), cached_attr(target), op.caller)
        if not self._may_drop(entry.ino):
            return None
        if not (ordered or self._ordering.try_before_removal(inode.shard, entry.ino)):
            return None
        now = self._clock.time_ns()
        self._put(lane, replace(op, ino=entry.ino, time_ns=now), (op.parent, entry.ino))
        self._set_name(inode, op.name, 0, 0)
        self._count(inode, now, came=-1, subdirectories=subdirectories)
        self._drop_link(target, now)
        self._delegations.trees.note_removal()
        return True

    # --- renaming

    async def rename(self, op: meta.Rename, deadline: float) -> bool | None:
        """Rename a directory entry in the cache under a lease; None if that is not possible.

        Raises as `Rename`.
        """
        done = self.try_rename(op)
        if done is None and await self._prepare((op.parent, op.new_parent), deadline):
            source = self._find(self._inodes[op.parent], op.name)
            if source is not None:
                await self._delegations.take_entry(op.parent, source, deadline)
                await self._flush(source.ino, deadline)
            overwritten = self._find(self._inodes[op.new_parent], op.new_name)
            if overwritten is not None:
                await self._delegations.take_entry(op.new_parent, overwritten, deadline)
                if self._survives_unlink(overwritten.ino):
                    await self._flush(overwritten.ino, deadline)
            await self._order(op.parent, overwritten, deadline)
            done = self.try_rename(op, ordered=True)
        return done

    def try_rename(self, op: meta.Rename, *, ordered: bool = False) -> bool | None:
        """Rename a directory entry if that needs no waiting; return True on success."""
        if op.flags not in {0, renaming.NOREPLACE}:
            return None
        lane = self._ready((op.parent, op.name), (op.new_parent, op.new_name))
        if lane is None:
            return None
        old, new = self._inodes[op.parent], self._inodes[op.new_parent]
        access.may_enter(cached_attr(old), op.caller)
        access.may_enter(cached_attr(new), op.caller)
        source, entry = self._names_moved(op, old, new)
        if entry is not None and entry.ino == source.ino:
            return True
        is_directory = source.kind == stat.S_IFDIR
        moved = self._held(source.ino, lane)
        if (
            moved is None
            or (is_directory and old is not new)
            or source.ino in self._ownership.losses.ledger.blocked
        ):
            return None
        volumes.check_same(cached_attr(moved), cached_attr(new), source.ino)
        if (
            old is not new
            and not cached_attr(old).project
            == cached_attr(new).project
            == cached_attr(moved).project
        ):
            return None
        replaced = None if entry is None else self._removable(entry.ino, lane)
        if op.caller is not None and (entry is None or replaced is not None):
            access.may_rename(
                op.caller,
                cached_attr(old),
                cached_attr(new),
                cached_attr(moved),
                None if replaced is None else cached_attr(replaced),
                crosses=old is not new,
            )
        if entry is not None and replaced is not None:
            _check_replaceable(source, entry, cached_attr(replaced))
        overwritten = entry.ino if entry is not None else 0
        if (overwritten and replaced is None) or not (
            self._queue_commit(source.ino)
            and self._may_drop(overwritten)
            and (ordered or self._ordering.try_before_removal(old.shard, overwritten))
        ):
            return None
        now = self._clock.time_ns()
        inos = tuple(filter(None, (op.parent, op.new_parent, source.ino, overwritten)))
        self._put(lane, replace(op, ino=source.ino, replaces=overwritten, time_ns=now), inos)
        self._watch_rename(moved)
        self._set_name(old, op.name, 0, 0)
        self._set_name(new, op.new_name, source.ino, source.kind)
        moved.attr = replace(cached_attr(moved), **change.links(cached_attr(moved), now, 0))
        if replaced is not None:
            self._drop_link(replaced, now)
        lost = int(is_directory)
        came = lost - int(entry is not None and entry.kind == stat.S_IFDIR)
        self._count(old, now, came=-1, subdirectories=-lost)
        self._count(new, now, came=int(entry is None), subdirectories=came)
        return True

    def _names_moved(
        self, op: meta.Rename, old: Inode, new: Inode
    ) -> tuple[CachedEntry, CachedEntry | None]:
        for name in (op.name, op.new_name):
            renaming.check_renamed(name)
        source = self._require(old, op.name)
        entry = self._find(new, op.new_name)
        if entry is not None and op.flags & renaming.NOREPLACE:
            raise FsError(errno.EEXIST)
        renaming.check_replaced(op, 0 if entry is None else entry.ino)
        return source, entry

    # --- attributes

    async def setattr(self, op: meta.SetAttr, deadline: float) -> Attr | None:
        """Change attributes in the cache under a lease; None if that is not possible.

        Raises as `SetAttr`.
        """
        changed = self.try_setattr(op)
        if changed is None and op.size is None and self._delegations.wanted:
            await self._delegations.take_inode(op.ino, deadline)
        inode = self._delegations.owned(op.ino) if changed is None else None
        if inode is not None and await self._wait_for_queue(inode.shard, (op.ino,), deadline):
            if op.size is None:
                await self._flush(op.ino, deadline)
            changed = self.try_setattr(op)
        return changed

    def try_setattr(self, op: meta.SetAttr) -> Attr | None:
        """Change an inode's attributes if that needs no waiting."""
        inode = self._delegations.owned(op.ino)
        lane = self._session.trusted_lane(inode.shard) if inode is not None else None
        if (
            inode is None
            or lane is None
            or not (self._held(op.ino, lane) and self._admits(lane, ()))
        ):
            return None
        attr = cached_attr(inode)
        file = inode.file
        attributes.check(attr, op)
        if not attr.nlink and op.size is None and (file is None or not file.opens):
            # The inode was looked up before its removal, or the kernel's write-back cache is
            # setting its times. The shard does not need this change.
            fields = change.attributes(attr, op, self._clock.time_ns(), resized=False)
            inode.attr = replace(attr, **fields)
            return inode.attr
        charged = 0 if file is None else file.charged
        if _is_reclaimable(inode) or not self._quotas.may_set(inode.shard, attr, op, charged):
            return None
        if op.size is None:
            # Setting the mode or times of a large file need not wait for its upload: later commits
            # carry the time that is set here.
            queued = self._queue_commit(op.ino, awaited=False)
            if not queued and (file is None or self._writeback.small(file)):
                return None
        elif file is None or not self._may_resize(file, attr, op.size):
            return None
        now = self._clock.time_ns()
        waiting = self._put(lane, replace(op, time_ns=now), (op.ino,))
        size = attr.size if op.size is None else op.size
        fields = change.attributes(attr, op, now, resized=size != attr.size)
        keeps_data = op.size is None or (size == attr.size and not (file and file.unclean))
        keeps_access = all(fields[name] == getattr(attr, name) for name in ("mode", "uid", "gid"))
        waiting.sets_only_times = keeps_data and keeps_access
        if file is not None and size < attr.size:
            fields["allocated"] = extents.allocated(file.whole(size) or ())
        inode.attr = replace(attr, size=size, **fields)
        if op.atime_ns is not None:
            inode.atime_ns = UNREAD_NS
        if file is not None:
            self._set_file(file, op, now)
        return inode.attr

    def try_xattr(self, op: meta.SetXattr | meta.RemoveXattr) -> bool:
        """Set or remove an xattr in the client's cache under a lease; return True if done.

        All of the inode's xattrs must be cached.

        ACLs are not handled here. Raises as the operation.
        """
        inode = self._delegations.owned(op.ino)
        lane = self._session.trusted_lane(inode.shard) if inode is not None else None
        if inode is None or lane is None or not self._admits(lane, (op.ino,)):
            return False
        names = inode.xattr_names
        if (
            names is None
            or op.name in acl.NAMES
            or op.name == SPREAD_XATTR
            or _is_reclaimable(inode)
            or not self._quotas.may_add_to(inode.shard, cached_attr(inode))
        ):
            return False
        if len(names) >= XATTRS_MAX or not names <= inode.xattrs.keys() or _is_flagged(inode):
            return False
        value = op.value if isinstance(op, meta.SetXattr) else b""
        if len(value) > XATTR_CACHED_MAX:
            return False
        attr = cached_attr(inode)
        xattrs.check(attr, op)
        xattrs.check_existence(op, there=op.name in names)
        if isinstance(op, meta.SetXattr):
            self._session.check_space(inode.shard)
        now = self._clock.time_ns()
        self._replies.close_ino(op.ino)  # replies to earlier requests are now stale
        self._put(lane, replace(op, time_ns=now), (op.ino,))
        inode.attr = replace(attr, **change.xattrs(attr, now))
        if isinstance(op, meta.SetXattr):
            inode.xattr_names = names | {op.name}
            inode.xattrs[op.name] = value
        else:
            inode.xattr_names = names - {op.name}
            del inode.xattrs[op.name]
        return True

    def _may_resize(self, file: File, attr: Attr, size: int) -> bool:
        if not stat.S_ISREG(attr.mode) or file.flushing is not None or file.flush_lock.taken:
            return False
        return size == 0 or (not file.dirty and (size >= attr.size or file.whole(size) is not None))

    def _set_file(self, file: File, op: meta.SetAttr, now: int) -> None:
        if op.size is not None:
            self._replies.close_ino(op.ino)  # in-flight layouts may include truncated data
            self._writeback.cut(file.resize(op.size))
            file.mtime_ns = now
        if op.mtime_ns is not None:
            file.mtime_ns = op.mtime_ns

    # --- preconditions for local operations

    def _ready(self, *entries: tuple[int, bytes]) -> Lane | None:
        """Return the send queue if directory entries can be changed in the cache now, else None.

        Each entry is a (directory, name) pair.
        """
        delegations, ledger = self._delegations, self._ownership.losses.ledger
        if ledger.blocked:
            for ino, _ in entries:
                ledger.check_directory(ino)
        shard, parents = -1, []
        for ino, name in entries:
            inode = delegations.local_directory(ino)
            if inode is None or shard not in {-1, inode.shard} or not inode.decides(name):
                return None
            if _is_flagged(inode):
                return None
            shard = inode.shard
            parents.append(ino)
        lane = self._session.trusted_lane(shard)
        return lane if lane is not None and self._admits(lane, parents) else None

    def _admits(self, lane: Lane, inos: Sequence[int]) -> bool:
        """Return whether the calling program may queue a change. Raises EIO if it is fenced."""
        program = self._queue.programs.current()
        return self._session.may_change(program) and self._queue.admits(lane, inos)

    async def _prepare(self, parents: tuple[int, ...], deadline: float) -> bool:
        """Acquire the leases and queue space needed to change directories in the client's cache.

        Returns whether a retry may succeed.
        """
        shard = -1
        for ino in parents:
            inode = await self._delegations.directory(ino, deadline)
            if inode is None or shard not in {-1, inode.shard}:
                return False
            shard = inode.shard
        return await self._wait_for_queue(shard, parents, deadline)

    async def _wait_for_queue(self, shard: int, inos: tuple[int, ...], deadline: float) -> bool:
        lane = self._session.trusted_lane(shard)
        if lane is not None and not self._queue.admits(lane, inos):
            await self._queue.wait_for_space(lane, deadline)
        return lane is not None

    def _held(self, ino: int, lane: Lane) -> Inode | None:
        """Return a cached inode if its lease lets this client change it without a round trip.

        The inode must be in the shard of the send queue `lane`. The caller checks `_admits`.
        """
        inode = self._delegations.owned(ino)
        if inode is None or self._session.trusted_lane(inode.shard) is not lane:
            return None
        if cached_attr(inode).protection is not None:
            return None
        in_flight = self._queue.in_flight
        return None if in_flight.bars and in_flight.conflicts((ino,)) else inode

    def _removable(self, ino: int, lane: Lane) -> Inode | None:
        """Return the inode if it may be unlinked without waiting for its metadata shard.

        An open file must be pinned first.
        """
        file = self._inodes.file(ino)
        if file is not None and file.opens and not file.pinned:
            return None
        return self._held(ino, lane)

    def _queue_commit(self, ino: int, *, awaited: bool = True) -> bool:
        """Queue a small file's dirty data as a metadata commit; False if it needs a full flush."""
        file = self._inodes.file(ino)
        if file is None or not file.unclean:
            return True
        return self._writeback.queue_commit(file, awaited=awaited)

    def _may_drop(self, ino: int) -> bool:
        """Before an unlink, queue the commit of the file's dirty data if the file will survive.

        Returns False if it must be flushed instead.
        """
        return not ino or not self._survives_unlink(ino) or self._queue_commit(ino)

    def _survives_unlink(self, ino: int) -> bool:
        """Return whether a file stays readable after an unlink, in the trash or by a link."""
        return self._session.keeps_removed(ino) or self._inodes[ino].linked

    async def _order(self, parent: int, dropped: CachedEntry | None, deadline: float) -> None:
        """Put the closed files' data ahead of a removal or rename in a directory."""
        ino = 0 if dropped is None else dropped.ino
        await self._ordering.before_removal(ino, deadline, self._inodes[parent].shard)

    async def _flush(self, ino: int, deadline: float) -> None:
        """Queue a file's dirty data as a metadata commit if possible, or else flush it now."""
        if not self._queue_commit(ino):
            await self._writeback.flush(self._ownership.file(ino), deadline)

    def _put(self, lane: Lane, op: object, inos: tuple[int, ...]) -> PendingOp:
        return self._queue.put(lane, op, tuple(dict.fromkeys(inos)))

    def _find(self, inode: Inode, name: bytes) -> CachedEntry | None:
        entry = inode.entries.get(name)
        return entry if entry is not None and entry.ino else None

    def _require(self, inode: Inode, name: bytes) -> CachedEntry:
        if len(name) > NAME_BYTES_MAX:
            raise FsError(errno.ENAMETOOLONG)
        entry = self._find(inode, name)
        if entry is None:
            raise FsError(errno.ENOENT)
        return entry

    def _set_name(self, inode: Inode, name: bytes, ino: int, kind: int) -> None:
        self._replies.close_ino(inode.ino)  # replies to earlier requests are now stale
        self._session.turns.changed(inode.ino)
        self._cache.set_name(inode, CachedEntry(name, ino, kind, UNKNOWN_COOKIE, 0))
        if (named := self._inodes.get(ino)) is not None:
            named.parent = inode.ino

    def _count(self, inode: Inode, now: int, *, came: int, subdirectories: int) -> None:
        attr = cached_attr(inode)
        fields = change.entries(attr, now, came=came, subdirectories=subdirectories)
        inode.attr = replace(attr, **fields)

    def _drop_link(self, inode: Inode, now: int) -> None:
        attr = cached_attr(inode)
        inode.attr = attr = replace(attr, **change.links(attr, now, -1))
        if not attr.nlink and inode.file is not None:
            self._unlinked.removed(inode.file)


def cached_attr(inode: Inode) -> Attr:
    """Return an inode's attributes, which must be cached."""
    assert inode.attr is not None
    return inode.attr


def _check_replaceable(source: CachedEntry, entry: CachedEntry, replaced: Attr) -> None:
    renaming.check_kinds(source.kind, entry.kind, entry.name)
    if entry.kind == stat.S_IFDIR:
        namespace.check_empty(replaced, entry.ino)


def _is_flagged(inode: Inode) -> bool:
    """Return whether an inode is immutable or append-only."""
    protection = cached_attr(inode).protection
    return protection is not None and protection.flagged


def _is_reclaimable(inode: Inode) -> bool:
    """Return whether the shard may reclaim an inode, because it has no link and is not open."""
    return not cached_attr(inode).nlink and (inode.file is None or not inode.file.pinned)


def check_links(attr: Attr) -> None:
    """Raise EMLINK if a file already has the maximum number of hard links."""
    if attr.nlink >= NLINK_MAX and not stat.S_ISDIR(attr.mode):
        raise FsError(errno.EMLINK)
