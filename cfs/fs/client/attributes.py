"""Client operations on attributes and extended attributes, and `statfs`.

`setattr` is applied locally first where a lease allows it (`local_changes`). Otherwise it first
commits the file's dirty data, so a later size, mode or time never survives a crash without that
data. The size is set under the WRITE lease, ordered with the file's commits.

Extended attributes are cached under the inode's lease: all names at once, small values
individually. ACLs are part of the attributes.
"""

from __future__ import annotations

import contextlib
import errno
import stat
from collections.abc import Mapping, Sequence

import msgspec

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Caller, Lease
from cfs.core.errors import CfsError, FsError, NoSpace
from cfs.core.ids import ROOT_INO
from cfs.core.meta import access, attributes
from cfs.core.meta import acl as lists
from cfs.core.meta.xattrs import check_space
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.space import Totals
from cfs.fs.client.client import Client
from cfs.fs.client.handles import Handle
from cfs.fs.client.inodes.inode import UNREAD_NS
from cfs.fs.client.inodes.xattr_names import acl_xattr, stored_acl, visible_xattrs
from cfs.fs.client.locking import Locking
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import SNAPSHOT_BIT, check_not_snapshot
from cfs.fs.client.retention import Protections
from cfs.fs.client.shards.lane import PiggybackedSetAttr
from cfs.fs.client.snapshots import Snapshots
from cfs.fs.client.trash import MARKS, is_trash
from cfs.net.tasks import run_all


class Attributes:
    """The client's operations on inode attributes and extended attributes."""

    def __init__(
        self,
        client: Client,
        names: Names,
        locks: Locking,
        snapshots: Snapshots,
        retention: Protections,
    ) -> None:
        self.client = client
        self._names = names
        self._locks = locks
        self._snapshots = snapshots
        self._retention = retention

    async def setattr(
        self,
        ino: int,
        *,
        mode: int | None = None,
        uid: int | None = None,
        gid: int | None = None,
        size: int | None = None,
        atime_ns: int | None = None,
        mtime_ns: int | None = None,
        now: bool = False,
        drop_ids: bool = False,
        caller: Caller | None = None,
        handle: Handle | None = None,
    ) -> Attr:
        """Change an inode's attributes; None leaves one unchanged. See `meta.SetAttr`."""
        op = meta.SetAttr(
            ino=ino,
            mode=mode,
            uid=uid,
            gid=gid,
            size=size,
            atime_ns=atime_ns,
            mtime_ns=mtime_ns,
            now=now,
            drop_ids=drop_ids,
            caller=caller,
        )
        return await self.change(op, handle)

    async def change(self, op: meta.SetAttr, handle: Handle | None = None) -> Attr:
        """Apply an attribute change that is given as a `SetAttr` operation.

        See `setattr`.
        """
        check_not_snapshot(op.ino)
        client, ino = self.client, op.ino
        attributes.check_values(op)  # an operation that cannot be encoded must not be queued
        if op.size is not None:
            return await self._set_size(op, op.size, handle)
        await client.session.confirm(client.programs.current(), client.deadline())
        changed = await client.local.setattr(op, client.deadline())
        if changed is not None:
            return self._names.view(changed)
        file = client.inodes.file(ino)
        if file is None:
            return await self._set(op, None, held=False)
        file.opens += 1  # or its lease could be released, and its `File` replaced, during a wait
        try:
            return await self._set_after_data(op, file)
        finally:
            self._locks.closed(file)

    async def _set_after_data(self, op: meta.SetAttr, file: File) -> Attr:
        """Send an attribute change in order with the file's commits, which carry times."""
        client, follow = self.client, PiggybackedSetAttr(op)
        if file.unclean:
            # Take the token now: the flush may send the operation.
            with client.replies.request() as token:
                await client.queue.drained(client.deadline())
                await client.writeback.flush(file, client.deadline(), follow=follow)
                if follow.begun:
                    _, result = await follow.result(client.deadline())
                    return self._apply_reply(result.attrs[0], op, file, token)
        if file.inode.writable:
            async with file.flush_lock:
                return await self._set(op, file, held=bool(file.inode.modes & Lease.WRITE))
        return await self._set(op, file, held=False)

    def try_setattr(
        self,
        ino: int,
        *,
        mode: int | None = None,
        uid: int | None = None,
        gid: int | None = None,
        atime_ns: int | None = None,
        mtime_ns: int | None = None,
        now: bool = False,
        caller: Caller | None = None,
    ) -> Attr | None:
        """Change an inode's attributes if that needs no waiting; cannot change the size."""
        attr = self.client.local.try_setattr(
            meta.SetAttr(
                ino=ino,
                mode=mode,
                uid=uid,
                gid=gid,
                atime_ns=atime_ns,
                mtime_ns=mtime_ns,
                now=now,
                caller=caller,
            )
        )
        return None if attr is None else self._names.view(attr)

    async def _set(self, op: meta.SetAttr, file: File | None, *, held: bool) -> Attr:
        """Send an attribute change to the metadata shard and return the new attributes.

        `held` means that the caller holds the WRITE lease and the file's flush lock. A recall waits
        for that lock, so the operation must use the data lane, which never waits for other clients.
        """
        client = self.client
        deadline = client.deadline()
        shard = client.inodes[op.ino].shard
        with client.replies.request() as token:
            await client.queue.drained(deadline)
            if held and file is not None:
                lane = await client.session.data_lane(shard, deadline)
                if op.size is not None:
                    client.ownership.legacy.truncating(file)
                    attrs = await file.await_change(lane, lane.enqueue(op), client.deadline())
                    return self._apply_reply(attrs[0], op, file, token)
                _, result = await lane.result(lane.enqueue(op), deadline=client.deadline())
            else:
                _, result = await client.session.mutate(shard, op, deadline=deadline)
            return self._apply_reply(result.attrs[0], op, file, token)

    def _apply_reply(self, attr: Attr, op: meta.SetAttr, file: File | None, token: int) -> Attr:
        self.client.cache.store_change(attr, token)
        if op.atime_ns is not None and (inode := self.client.inodes.get(op.ino)) is not None:
            inode.atime_ns = UNREAD_NS
        if file is not None:
            file.changed(attr)
            if op.mtime_ns is not None:
                file.mtime_ns = op.mtime_ns
        return self._names.view(attr)

    async def _acquire_for_resize(self, file: File, size: int, deadline: float) -> None:
        """Acquire the WRITE lease and reserve quota for `size`. Raises EDQUOT.

        Quota is reserved first because local readers see the new size before the shard does.
        """
        client = self.client
        while True:
            await client.session.ensure(file.inode.shard, deadline)
            await client.ownership.acquire(file, deadline)
            if client.quotas.admits(file, size):
                return
            await client.quotas.reserve(file, size, deadline, ahead=0)

    async def _set_size(self, op: meta.SetAttr, size: int, handle: Handle | None) -> Attr:
        """Set a file's size under the WRITE lease, committing dirty data first."""
        client, program = self.client, self.client.programs.current()
        attr = await self._names.getattr(op.ino)
        if not stat.S_ISREG(attr.mode):
            raise FsError(errno.EISDIR if stat.S_ISDIR(attr.mode) else errno.EINVAL)
        if attr.protection is not None:
            access.may_set(attr, op)
            attr = await self._retention.clear_expired(attr)
        file = client.ownership.file(op.ino)
        file.opens += 1  # prevents a second `File` for the same inode
        try:
            while True:
                deadline = client.deadline()
                await client.session.confirm(program, deadline)
                await self._acquire_for_resize(file, size, deadline)
                _check_fence(handle)
                # Under the lease the attributes cannot change, and no data is discarded yet.
                access.may_set(client.cache.attr(op.ino) or attr, op)
                changed = await client.local.setattr(op, deadline)
                if changed is not None:
                    return self._names.view(changed)
                full = False
                if file.unclean and size:
                    full = not await self._commit(file, size, deadline)
                    _check_fence(handle)
                    changed = None if full else client.local.try_setattr(op)
                    if changed is not None:
                        return self._names.view(changed)
                client.writeback.hurry(file)
                async with file.flush_lock:
                    if file.inode.writable and client.session.may_change(program):
                        _check_fence(handle)
                        return await self._truncate(op, file, size, full=full)
        except FsError as error:
            if error.errno == errno.EIO and handle is None and not attr.nlink:
                await self._names.getattr(op.ino)  # ENOENT if the lease has ended with the file
            raise
        finally:
            self._locks.closed(file)

    async def _truncate(self, op: meta.SetAttr, file: File, size: int, *, full: bool) -> Attr:
        """Set the size and discard dirty data beyond it. The caller holds the flush lock.

        `full` means that an earlier flush ran out of space. The remaining data is flushed again,
        and stays dirty if it still does not fit.
        """
        client = self.client
        file.check_write(appends=False)
        client.writeback.cut(file.truncate(size))
        file.cut_to = size
        try:
            if full:
                with contextlib.suppress(NoSpace):
                    await client.writeback.flush_held(file, client.deadline())
            attr = await self._set(op, file, held=True)
        except CfsError:
            client.cache.forget(op.ino)
            raise
        finally:
            file.cut_to = None
        file.base_version, file.base_size = attr.data_version, attr.size
        if op.mtime_ns is None:
            file.mtime_ns = attr.mtime_ns
        if size == 0 and file.inode.modes & Lease.WRITE:
            file.tiles, file.tiles_start, file.tiles_end = [], 0, 0
            file.tiles_epoch = file.inode.epoch
        return attr

    async def _commit(self, file: File, size: int, deadline: float) -> bool:
        """Commit dirty data before a size change; return False if the cluster is full.

        Data beyond the new size is committed too. If it were discarded and the lease recalled
        before the size is set, other clients would see a state that the file never had. In a full
        cluster it is discarded under the flush lock, which a recall waits for. Raises NoSpace if
        the file does not shrink.
        """
        try:
            await self.client.writeback.flush(file, deadline)
        except NoSpace:
            if size >= file.size:
                raise
            return False
        return True

    async def statfs(self, ino: int = 0) -> Totals:
        """Return the capacity and free bytes of an inode's storage class, and the inode counts."""
        client = self.client
        totals = await client.space.totals()
        attr = client.cache.attr(ino)
        if attr is None and ino:
            with contextlib.suppress(FsError):  # removed in the meantime, or in a snapshot
                attr = await self._names.getattr(ino)
        space = client.space.of_class(storage_class := attr.storage_class if attr else "")
        free = max(0, space.free - client.buffer.used)
        available = max(0, client.space.headroom(storage_class))
        totals = msgspec.structs.replace(
            totals, capacity=space.capacity, free=free, available=available
        )
        if attr is None and client.root != ROOT_INO:
            attr = await self._names.getattr(client.root)
        if attr is None:
            return totals
        totals = await client.quotas.cap_totals(totals, attr, client.deadline())
        if not attr.volume:
            return totals
        return await client.volume_space.cap_totals(totals, attr.volume, client.deadline())

    # --- extended attributes

    async def find_xattr(self, ino: int, name: bytes) -> bytes | None:
        """Return the value of an extended attribute, or None if it does not exist."""
        try:
            return await self.getxattr(ino, name)
        except FsError as error:
            if error.errno != errno.ENODATA:
                raise
            return None

    async def getxattr(self, ino: int, name: bytes, *, caller: Caller | None = None) -> bytes:
        """Return an extended attribute. Raises ENODATA, EACCES, ENOTSUP, EINVAL."""
        if self._names.annexes.hides_xattr(name):
            raise FsError(errno.ENODATA)
        if ino >= SNAPSHOT_BIT:
            return await self._snapshots.getxattr(ino, name, caller)
        check_space(name)
        attr = await self._names.getattr(ino)
        access.may_get_xattr(attr, name, caller)
        if name in lists.NAMES:
            return acl_xattr(attr, name)
        names = await self._xattr_names(ino)
        if name not in names:
            raise FsError(errno.ENODATA)
        return await self.client.xattr_names.value(ino, name, self.client.deadline())

    def try_getxattr(self, ino: int, name: bytes, *, caller: Caller | None = None) -> bytes | None:
        """Return an extended attribute if that needs no waiting.

        Raises ENODATA, EACCES, ENOTSUP, EINVAL.
        """
        check_space(name)
        attr = self.client.cache.attr(ino)
        if attr is None or self._names.annexes.hides_xattr(name):
            return None
        access.may_get_xattr(attr, name, caller)
        if name in lists.NAMES:
            return acl_xattr(attr, name)
        inode = self.client.inodes[ino]
        if inode.xattr_names is None:
            return None
        if name not in inode.xattr_names:
            raise FsError(errno.ENODATA)
        return inode.xattrs.get(name)

    async def listxattr(self, ino: int, *, caller: Caller | None = None) -> frozenset[bytes]:
        """Return the names of all extended attributes that the caller may see."""
        attr = await self._names.getattr(ino)  # takes the lease that lets the names be cached
        return self._visible_names(attr, await self._xattr_names(ino), caller)

    def try_listxattr(self, ino: int, *, caller: Caller | None = None) -> frozenset[bytes] | None:
        """List an inode's extended attribute names if that needs no waiting."""
        attr = self.client.cache.attr(ino)
        names = None if attr is None else self.client.inodes[ino].xattr_names
        return None if attr is None or names is None else self._visible_names(attr, names, caller)

    def _visible_names(
        self, attr: Attr, names: frozenset[bytes], caller: Caller | None
    ) -> frozenset[bytes]:
        if names:
            names -= {name for name in names if self._names.annexes.hides_xattr(name)}
        return visible_xattrs(attr, names, caller)

    async def _xattr_names(self, ino: int) -> frozenset[bytes]:
        if ino >= SNAPSHOT_BIT:
            return await self._snapshots.snapshot_view.xattr_names(ino)
        return await self.client.xattr_names.of(ino, self.client.deadline())

    async def setxattr(
        self, ino: int, name: bytes, value: bytes, flags: int = 0, *, caller: Caller | None = None
    ) -> None:
        """Create or replace an extended attribute of an inode.

        `flags`: 1 CREATE, 2 REPLACE. Raises EEXIST, ENODATA...
        """
        check_space(name)
        if name == lists.ACCESS and not flags and self._set_as_mode(ino, value, caller):
            return
        op = meta.SetXattr(ino=ino, name=name, value=value, flags=flags, caller=caller)
        if not self._names.labeler.repeats_label(op):
            await self._change_xattr(op)

    async def removexattr(self, ino: int, name: bytes, *, caller: Caller | None = None) -> None:
        """Remove an extended attribute. Raises ENODATA, ENOTSUP, EINVAL."""
        check_space(name)
        op = meta.RemoveXattr(ino=ino, name=name, caller=caller)
        attr = self.client.cache.attr(ino)
        if attr is not None and name in lists.NAMES:
            access.may_set_xattr(attr, op)
            stored_acl(attr, name)
        await self._change_xattr(op)

    def _set_as_mode(self, ino: int, value: bytes, caller: Caller | None) -> bool:
        """Apply a minimal ACL as a local chmod if possible; return whether that was done.

        `cp -a` sets such an ACL on every file.
        """
        inode = self.client.delegations.owned(ino)
        attr = inode.attr if inode is not None else None
        acl = lists.from_xattr(value)
        if attr is None or acl is None or acl.extended or attr.acl:
            return False
        if not stat.S_ISREG(attr.mode) and not stat.S_ISDIR(attr.mode):
            return False
        op = meta.SetAttr(ino=ino, mode=attr.mode & ~0o777 | acl.bits, caller=caller)
        return self.client.local.try_setattr(op) is not None

    async def _change_xattr(self, op: meta.SetXattr | meta.RemoveXattr) -> None:
        if is_trash(op.ino) and isinstance(op, meta.SetXattr):
            await (self._copy_marks if op.name == MARKS else self._snapshots.run_command)(op)
            return
        check_not_snapshot(op.ino)
        if self._names.annexes.hides_xattr(op.name):
            raise FsError(errno.EOPNOTSUPP, f"{op.name!r} is reserved for the S3 gateway")
        if not self.client.local.try_xattr(op):
            await self._send_xattrs((op,))

    async def _copy_marks(self, command: meta.SetXattr) -> None:
        """Copy the hidden attributes of an entry in the trash to its recreated directory."""
        ino, entry = await self._snapshots.operands(command)
        former, client = entry.attr, self.client
        check_not_snapshot(ino)
        if not (stat.S_ISDIR(former.mode) and stat.S_ISDIR((await self._names.getattr(ino)).mode)):
            raise FsError(errno.ENOTDIR)
        names = await self._xattr_names(former.ino)
        for name in sorted(filter(self._names.annexes.hides_xattr, names)):
            value = await client.xattr_names.value(former.ino, name, client.deadline())
            op = meta.SetXattr(ino=ino, name=name, value=value)
            if not client.local.try_xattr(op):
                await self._send_xattrs((op,))

    async def set_xattrs(self, ino: int, values: Mapping[bytes, bytes]) -> None:
        """Set several extended attributes as root: in any order, and usually in one log entry."""
        check_not_snapshot(ino)
        await self._send_xattrs(
            [meta.SetXattr(ino=ino, name=n, value=v) for n, v in values.items()]
        )

    async def _send_xattrs(self, ops: Sequence[meta.SetXattr | meta.RemoveXattr]) -> None:
        """Send changes of different extended attributes of one inode, and update its cache."""
        client, shard = self.client, self.client.inodes[ops[0].ino].shard

        async def send(op: meta.SetXattr | meta.RemoveXattr) -> None:
            _, result = await client.session.mutate(shard, op, deadline=client.deadline())
            for attr in result.attrs:
                client.cache.store_change(attr, token)

        with client.replies.request() as token, client.xattr_names.changing(ops, token):
            await (send(ops[0]) if len(ops) == 1 else run_all(send, ops))


def _check_fence(handle: Handle | None) -> None:
    if handle is not None:
        handle.check_fence()
