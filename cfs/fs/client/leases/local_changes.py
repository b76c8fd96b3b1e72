"""Operations carried out here, ahead of the shard: under delegations and WRITE leases.

Each is checked by the rules of the shard, on what the cache knows, changes the cache as the shard
will change its records (`core.meta.change`), and is put in the queue. Nothing waits between the
check and the end of the change. An operation that this client may not carry out alone answers
None: it goes the synchronous way. `try_` methods answer None too where something has to be waited
for first; the others wait for it and try again. Everything an operation touches must be held for
writing, so what is done here nobody else can see differently before it has been recalled.
Operations on protected inodes (`core.meta.protection`) are always left to the shard.

A file's dirty bytes are put in line before an operation that must not survive without them when
they are few; otherwise they are flushed first.
"""

from __future__ import annotations

import errno
import stat

from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Lease
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import access, acl, attributes, change, extents, namespace, renaming, xattrs
from cfs.core.meta.entries import DOTS, NAME_BYTES_MAX, check_name
from cfs.core.meta.links import NLINK_MAX
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.ownership import Ownership
from cfs.fs.client.buffers.quotas import Quotas
from cfs.fs.client.buffers.unlinked import Unlinked
from cfs.fs.client.buffers.writeback import Writeback
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.inode import UNREAD_NS, XATTR_CACHED_MAX, Inode
from cfs.fs.client.inodes.name import UNKNOWN_COOKIE, Name
from cfs.fs.client.inodes.xattr_names import XattrNames
from cfs.fs.client.leases.delegation import Delegations
from cfs.fs.client.leases.fences import Fences
from cfs.fs.client.leases.queue import Queue
from cfs.fs.client.leases.states import Leases
from cfs.fs.client.shards.lane import Lane
from cfs.fs.client.shards.session import Session
from cfs.net.ports import WallClock

SPREAD_XATTR = b"user.cfs.spread"
XATTRS_MAX = 32
"""More on one inode, or values longer than those cached, are for the shard to count."""
_HELD = Lease.READ | Lease.WRITE


class LocalChanges:
    """The operations of `Files` that need not ask."""

    def __init__(
        self, *, session: Session, leases: Leases, fences: Fences, cache: Cache,
        ownership: Ownership, writeback: Writeback, queue: Queue, delegations: Delegations,
        quotas: Quotas, clock: WallClock, xattr_names: XattrNames, unlinked: Unlinked,
    ) -> None:  # fmt: skip
        self._session = session
        self._leases = leases
        self._fences = fences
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

    # --- making

    async def create(self, op: meta.Create, deadline: float) -> Attr | None:
        """Make what `op` says. Raises as `Create`."""
        made = self.try_create(op)
        if made is None and await self._prepare((op.parent,), deadline):
            await self._quotas.learn(self._inodes[op.parent].shard, deadline)
            await self._delegations.reserve(self._inodes[op.parent].shard, deadline)
            if stat.S_ISDIR(op.mode):
                await self._xattr_names.of(op.parent, deadline)  # one spreads new directories
            made = self.try_create(op)
        return made

    def try_create(self, op: meta.Create) -> Attr | None:
        """See `create`."""
        lane = self._ready((op.parent, op.name))
        if lane is None:
            return None
        inode = self._inodes[op.parent]
        directory = known(inode)
        check_name(op.name)
        access.may_enter(directory, op.caller)
        if self._find(inode, op.name) is not None:
            raise FsError(errno.EEXIST)
        kind = namespace.check_new(op)
        access.may_make(directory, op)
        self._session.check_space(inode.shard)
        if not self._quotas.may_make(inode.shard, directory, op):
            return None
        is_directory = kind == stat.S_IFDIR
        if is_directory:
            if op.parent == ROOT_INO or inode.xattr_names is None:
                return None
            if SPREAD_XATTR in inode.xattr_names:
                return None
        ino = self._delegations.take_number(inode.shard)
        if not ino:
            return None
        now = self._clock.time_ns()
        self._put(lane, replace(op, ino=ino, time_ns=now, lease=int(_HELD)), (op.parent, ino))
        attr = Attr(
            ino=ino,
            **change.born(
                now, **change.inherit(directory, op), rdev=op.rdev, target=op.target,
                parent=op.parent if is_directory else 0,
            ),
        )  # fmt: skip
        made = self._inodes[ino]
        self._leases.made(made)
        made.attr = attr
        made.xattr_names = frozenset()
        made.complete = is_directory
        self._set_name(inode, op.name, ino, kind)
        self._count(inode, now, came=1, subdirectories=int(is_directory))
        if kind != stat.S_IFREG:
            self._delegations.keep(ino)
        return attr

    async def link(self, op: meta.Link, deadline: float) -> Attr | None:
        """Give a non-directory another name. Raises as `Link`."""
        linked = self.try_link(op)
        if linked is None and await self._prepare((op.parent,), deadline):
            await self._flush(op.ino, deadline)
            linked = self.try_link(op)
        return linked

    def try_link(self, op: meta.Link) -> Attr | None:
        """See `link`."""
        lane = self._ready((op.parent, op.name))
        target = self._held(op.ino, lane) if lane is not None else None
        if lane is None or target is None:
            return None
        inode = self._inodes[op.parent]
        attr = known(target)
        check_name(op.name)
        access.may_enter(known(inode), op.caller)
        if stat.S_ISDIR(attr.mode):
            raise FsError(errno.EPERM)
        if self._find(inode, op.name) is not None:
            raise FsError(errno.EEXIST)
        if not attr.nlink:
            return None
        access.may_add(known(inode), op.caller)
        check_links(attr)
        self._session.check_space(inode.shard)
        if attr.project != known(inode).project or not self._in_line(op.ino):
            return None
        now = self._clock.time_ns()
        self._put(lane, replace(op, time_ns=now), (op.parent, op.ino))
        target.attr = attr = replace(attr, **change.links(attr, now, 1))
        self._set_name(inode, op.name, op.ino, stat.S_IFMT(attr.mode))
        self._count(inode, now, came=1, subdirectories=0)
        return attr

    # --- removing

    async def unlink(self, op: meta.Unlink, deadline: float) -> bool | None:
        """Remove a name that is not a directory. Raises as `Unlink`."""
        done = self.try_unlink(op)
        if done is None and await self._prepare((op.parent,), deadline):
            there = self._find(self._inodes[op.parent], op.name)
            if there is not None:
                await self._delegations.entries.take(op.parent, there, deadline)
                if self._stays(there.ino):
                    await self._flush(there.ino, deadline)
            done = self.try_unlink(op)
        return done

    def try_unlink(self, op: meta.Unlink) -> bool | None:
        """See `unlink`: True when it is removed."""
        lane = self._ready((op.parent, op.name))
        if lane is None:
            return None
        inode = self._inodes[op.parent]
        access.may_enter(known(inode), op.caller)
        there = self._require(inode, op.name)
        if there.kind == stat.S_IFDIR:
            raise FsError(errno.EISDIR)
        namespace.check_same(there.ino, op.ino, op.name)
        return self._remove(lane, inode, there, op, subdirectories=0)

    async def rmdir(self, op: meta.Rmdir, deadline: float) -> bool | None:
        """Remove an empty directory. Raises as `Rmdir`."""
        done = self.try_rmdir(op)
        if done is None and await self._prepare((op.parent,), deadline):
            there = self._find(self._inodes[op.parent], op.name)
            if there is not None:
                await self._delegations.entries.take(op.parent, there, deadline)
            done = self.try_rmdir(op)
        return done

    def try_rmdir(self, op: meta.Rmdir) -> bool | None:
        """See `rmdir`: True when it is removed."""
        lane = self._ready((op.parent, op.name))
        if lane is None or op.name in DOTS:
            return None
        inode = self._inodes[op.parent]
        access.may_enter(known(inode), op.caller)
        there = self._require(inode, op.name)
        if there.kind != stat.S_IFDIR:
            raise FsError(errno.ENOTDIR)
        target = self._removable(there.ino, lane)
        if target is None:
            return None
        access.may_remove(known(inode), known(target), op.caller)
        namespace.check_empty(known(target), there.ino)
        return self._remove(lane, inode, there, op, subdirectories=-1)

    def _remove(
        self, lane: Lane, inode: Inode, there: Name, op: meta.Unlink | meta.Rmdir, *,
        subdirectories: int,
    ) -> bool | None:  # fmt: skip
        target = self._removable(there.ino, lane)
        if target is None:
            return None
        access.may_remove(known(inode), known(target), op.caller)
        if not self._may_drop(there.ino):
            return None
        now = self._clock.time_ns()
        self._put(lane, replace(op, ino=there.ino, time_ns=now), (op.parent, there.ino))
        self._set_name(inode, op.name, 0, 0)
        self._count(inode, now, came=-1, subdirectories=subdirectories)
        self._drop_link(target, now)
        return True

    # --- moving

    async def rename(self, op: meta.Rename, deadline: float) -> bool | None:
        """Move a name. Raises as `Rename`."""
        done = self.try_rename(op)
        if done is None and await self._prepare((op.parent, op.new_parent), deadline):
            entries = self._delegations.entries
            source = self._find(self._inodes[op.parent], op.name)
            if source is not None:
                await entries.take(op.parent, source, deadline)
                await self._flush(source.ino, deadline)
            gone = self._find(self._inodes[op.new_parent], op.new_name)
            if gone is not None:
                await entries.take(op.new_parent, gone, deadline)
                if self._stays(gone.ino):
                    await self._flush(gone.ino, deadline)
            done = self.try_rename(op)
        return done

    def try_rename(self, op: meta.Rename) -> bool | None:
        """See `rename`: True when it is moved."""
        if op.flags not in {0, renaming.NOREPLACE}:
            return None
        lane = self._ready((op.parent, op.name), (op.new_parent, op.new_name))
        if lane is None:
            return None
        old, new = self._inodes[op.parent], self._inodes[op.new_parent]
        access.may_enter(known(old), op.caller)
        access.may_enter(known(new), op.caller)
        source, there = self._names_moved(op, old, new)
        if there is not None and there.ino == source.ino:
            return True
        is_directory = source.kind == stat.S_IFDIR
        moved = self._held(source.ino, lane)
        if moved is None or (is_directory and old is not new):
            return None
        if old is not new and not known(old).project == known(new).project == known(moved).project:
            return None
        replaced = None if there is None else self._replaceable(source, there, lane)
        if op.caller is not None and (there is None or replaced is not None):
            access.may_rename(
                op.caller, known(old), known(new), known(moved),
                None if replaced is None else known(replaced), crosses=old is not new,
            )  # fmt: skip
        gone = there.ino if there is not None else 0
        if (gone and replaced is None) or not (self._in_line(source.ino) and self._may_drop(gone)):
            return None
        now = self._clock.time_ns()
        inos = tuple(i for i in (op.parent, op.new_parent, source.ino, gone) if i)
        self._put(lane, replace(op, ino=source.ino, replaces=gone, time_ns=now), inos)
        self._set_name(old, op.name, 0, 0)
        self._set_name(new, op.new_name, source.ino, source.kind)
        moved.attr = replace(known(moved), **change.links(known(moved), now, 0))
        if replaced is not None:
            self._drop_link(replaced, now)
        lost = int(is_directory)
        came = lost - int(there is not None and there.kind == stat.S_IFDIR)
        self._count(old, now, came=-1, subdirectories=-lost)
        self._count(new, now, came=int(there is None), subdirectories=came)
        return True

    def _names_moved(self, op: meta.Rename, old: Inode, new: Inode) -> tuple[Name, Name | None]:
        for name in (op.name, op.new_name):
            renaming.check_renamed(name)
        source = self._require(old, op.name)
        there = self._find(new, op.new_name)
        if there is not None and op.flags & renaming.NOREPLACE:
            raise FsError(errno.EEXIST)
        renaming.check_replaced(op, 0 if there is None else there.ino)
        return source, there

    def _replaceable(self, source: Name, there: Name, lane: Lane) -> Inode | None:
        renaming.check_kinds(source.kind, there.kind, there.name)
        replaced = self._removable(there.ino, lane)
        if replaced is not None and there.kind == stat.S_IFDIR:
            namespace.check_empty(known(replaced), there.ino)
        return replaced

    # --- attributes

    async def setattr(self, op: meta.SetAttr, deadline: float) -> Attr | None:
        """Change attributes. Raises as `SetAttr`."""
        changed = self.try_setattr(op)
        if changed is None and op.size is None and self._delegations.wanted:
            await self._delegations.entries.take_known(op.ino, deadline)
        inode = self._delegations.mine(op.ino) if changed is None else None
        if inode is not None and await self._room(inode.shard, (op.ino,), deadline):
            if op.size is None:
                await self._flush(op.ino, deadline)
            changed = self.try_setattr(op)
        return changed

    def try_setattr(self, op: meta.SetAttr) -> Attr | None:
        """See `setattr`."""
        inode = self._delegations.mine(op.ino)
        lane = self._session.trusted_lane(inode.shard) if inode is not None else None
        if inode is None or lane is None or self._held(op.ino, lane) is None:
            return None
        attr = known(inode)
        file = inode.file
        attributes.check(attr, op)
        if not attr.nlink and op.size is None and (file is None or not file.opens):
            # looked up before it was removed, or a kernel that writes back sets its times: the
            # shard need not hear of it
            fields = change.attributes(attr, op, self._clock.time_ns(), resized=False)
            inode.attr = replace(attr, **fields)
            return inode.attr
        charged = 0 if file is None else file.charged
        if _may_go(inode) or not self._quotas.may_set(inode.shard, attr, op, charged):
            return None
        if op.size is None:
            # mode and times of a large file need not wait for its upload: what is not committed
            # yet carries the time that is set here
            in_line = self._in_line(op.ino, awaited=False)
            if not in_line and (file is None or self._writeback.small(file)):
                return None
        elif file is None or not self._may_resize(file, attr, op.size):
            return None
        now = self._clock.time_ns()
        self._put(lane, replace(op, time_ns=now), (op.ino,))
        size = attr.size if op.size is None else op.size
        fields = change.attributes(attr, op, now, resized=size != attr.size)
        if file is not None and size < attr.size:
            fields["allocated"] = extents.allocated(file.whole(size) or ())
        inode.attr = replace(attr, size=size, **fields)
        if op.atime_ns is not None:
            inode.atime_ns = UNREAD_NS
        if file is not None:
            self._set_file(file, op, now)
        return inode.attr

    def try_xattr(self, op: meta.SetXattr | meta.RemoveXattr) -> bool:
        """Set or remove an extended attribute if all of the inode are known; tell whether it was.

        Not an access list. Raises as the operation.
        """
        inode = self._delegations.mine(op.ino)
        lane = self._session.trusted_lane(inode.shard) if inode is not None else None
        if inode is None or lane is None or not self._queue.admits(lane, (op.ino,)):
            return False
        names = inode.xattr_names
        if names is None or op.name in acl.NAMES or op.name == SPREAD_XATTR or _may_go(inode):
            return False
        if len(names) >= XATTRS_MAX or not names <= inode.xattrs.keys() or _is_flagged(inode):
            return False
        value = op.value if isinstance(op, meta.SetXattr) else b""
        if len(value) > XATTR_CACHED_MAX:
            return False
        attr = known(inode)
        xattrs.check(attr, op)
        xattrs.check_there(op, there=op.name in names)
        if isinstance(op, meta.SetXattr):
            self._session.check_space(inode.shard)
        now = self._clock.time_ns()
        self._fences.close_ino(op.ino)  # what was asked before this does not know of it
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
            self._fences.close_ino(op.ino)  # a layout asked for before has bytes that are gone
            self._writeback.cut(file.resize(op.size))
            file.mtime_ns = now
        if op.mtime_ns is not None:
            file.mtime_ns = op.mtime_ns

    # --- whether an operation may be carried out here now

    def _ready(self, *places: tuple[int, bytes]) -> Lane | None:
        """Give the lane for an operation on these names now; None: wait or ask first.

        A place is a directory and a name in it.
        """
        delegations = self._delegations
        if delegations.failed:
            for ino, _ in places:
                error = delegations.failed.pop(ino, None)
                if error is not None:
                    raise error
        shard = -1
        for ino, name in places:
            inode = delegations.here(ino)
            if inode is None or shard not in {-1, inode.shard} or not inode.decides(name):
                return None
            if _is_flagged(inode):
                return None
            shard = inode.shard
        lane = self._session.trusted_lane(shard)
        parents = tuple(ino for ino, _ in places)
        return lane if lane is not None and self._queue.admits(lane, parents) else None

    async def _prepare(self, parents: tuple[int, ...], deadline: float) -> bool:
        """Take delegations, and wait for room; tell whether trying again may help."""
        shard = -1
        for ino in parents:
            inode = await self._delegations.directory(ino, deadline)
            if inode is None or shard not in {-1, inode.shard}:
                return False
            shard = inode.shard
        return await self._room(shard, parents, deadline)

    async def _room(self, shard: int, inos: tuple[int, ...], deadline: float) -> bool:
        lane = self._session.trusted_lane(shard)
        if lane is not None and not self._queue.admits(lane, inos):
            await self._queue.room(lane, deadline)
        return lane is not None

    def _held(self, ino: int, lane: Lane) -> Inode | None:
        """Give an inode of the lane's shard that may be changed here."""
        inode = self._delegations.mine(ino)
        if inode is None or self._session.trusted_lane(inode.shard) is not lane:
            return None
        if known(inode).protection is not None:
            return None
        return inode if self._queue.admits(lane, (ino,)) else None

    def _removable(self, ino: int, lane: Lane) -> Inode | None:
        """Give what may lose a name here: an open file must be pinned first."""
        file = self._inodes.file(ino)
        if file is not None and file.opens and not file.pinned:
            return None
        return self._held(ino, lane)

    def _in_line(self, ino: int, *, awaited: bool = True) -> bool:
        """Put a file's dirty bytes in line if they are few; False: flush them first."""
        file = self._inodes.file(ino)
        if file is None or not file.unclean:
            return True
        return self._writeback.commit_ahead(file, awaited=awaited)

    def _may_drop(self, ino: int) -> bool:
        """Put the bytes in line of a file that loses a name and stays; False: as above."""
        return not ino or not self._stays(ino) or self._in_line(ino)

    def _stays(self, ino: int) -> bool:
        """Tell whether a file can be read when it has lost a name."""
        return self._session.keeps_removed(ino) or self._inodes[ino].linked

    async def _flush(self, ino: int, deadline: float) -> None:
        """Commit what `_in_line` cannot."""
        if not self._in_line(ino):
            await self._writeback.flush(self._ownership.file(ino), deadline)

    def _put(self, lane: Lane, op: object, inos: tuple[int, ...]) -> None:
        self._queue.put(lane, op, tuple(dict.fromkeys(inos)))

    def _find(self, inode: Inode, name: bytes) -> Name | None:
        there = inode.entries.get(name)
        return there if there is not None and there.ino else None

    def _require(self, inode: Inode, name: bytes) -> Name:
        if len(name) > NAME_BYTES_MAX:
            raise FsError(errno.ENAMETOOLONG)
        there = self._find(inode, name)
        if there is None:
            raise FsError(errno.ENOENT)
        return there

    def _set_name(self, inode: Inode, name: bytes, ino: int, kind: int) -> None:
        self._fences.close_ino(inode.ino)  # what was asked before this does not know of it
        self._cache.set_name(inode, Name(name, ino, kind, UNKNOWN_COOKIE, 0))

    def _count(self, inode: Inode, now: int, *, came: int, subdirectories: int) -> None:
        attr = known(inode)
        fields = change.entries(attr, now, came=came, subdirectories=subdirectories)
        inode.attr = replace(attr, **fields)

    def _drop_link(self, inode: Inode, now: int) -> None:
        attr = known(inode)
        inode.attr = attr = replace(attr, **change.links(attr, now, -1))
        if not attr.nlink and inode.file is not None:
            self._unlinked.removed(inode.file)


def known(inode: Inode) -> Attr:
    """Give the attributes of an inode that has them."""
    assert inode.attr is not None
    return inode.attr


def _is_flagged(inode: Inode) -> bool:
    """Tell whether an inode is immutable or append-only."""
    protection = known(inode).protection
    return protection is not None and protection.flagged


def _may_go(inode: Inode) -> bool:
    """Tell whether the shard may reclaim an inode at any moment: it has neither name nor pin."""
    return not known(inode).nlink and (inode.file is None or not inode.file.pinned)


def check_links(attr: Attr) -> None:
    """Raise EMLINK."""
    if attr.nlink >= NLINK_MAX and not stat.S_ISDIR(attr.mode):
        raise FsError(errno.EMLINK)
