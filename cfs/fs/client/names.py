"""The operations on names: lookup, create, link, unlink, rename; and attributes as they are seen.

Each is answered from the cache where a lease allows, else by the shard of the (new) parent, which
runs it exactly once. What a reply teaches is kept under the rules of `cache`. A file's dirty bytes
are committed before it gets a name (`rename`, `link`), so no name survives without them; a file
that is open here is pinned before its name is removed.

A `try_` method, here and in the other parts of `Files`, does what the method of that name does when
nothing has to be waited for; else it gives None, having changed nothing. Gateways call it first, so
most requests need no task.

`caller` everywhere in `Files`: on whose behalf; None: nothing is checked. The shard checks changes;
looking names up, opening and listing are checked here, on attributes held under a lease.
"""

from __future__ import annotations

import contextlib
import errno
import stat
from collections.abc import AsyncIterator, Callable
from typing import TypeVar

import structlog
import trio
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr, Caller, Lease
from cfs.core.api.protection import PROTECTION_LEVEL
from cfs.core.errors import CfsError, FsError
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import access
from cfs.core.meta.entries import DOTS, NAME_BYTES_MAX, RESERVED, SNAPSHOTS
from cfs.fs.client import link_notes
from cfs.fs.client.annexes import Annexes
from cfs.fs.client.buffers.file import File
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.name import UNKNOWN_COOKIE, Name
from cfs.fs.client.numbers import PAST, refuse
from cfs.fs.client.snapshots import Snapshots
from cfs.fs.client.trash import TRASH

_LOG = structlog.get_logger()
_Op = TypeVar("_Op")

LOOKS_MAX = 16
"""Looks for a name that others change all the time; then what it led to a moment ago counts."""
RENAME_NOREPLACE = 1
RENAME_EXCHANGE = 2


class Names:
    """Namespace operations of `Files`."""

    def __init__(self, client: Client, snapshots: Snapshots, annexes: Annexes) -> None:
        self.client = client
        self.annexes = annexes
        self._snapshots = snapshots
        self.keeps_versions = False
        """See `Protections.keeps_versions`."""

    def _keeps_versions(self) -> bool:
        return self.keeps_versions and self.client.router.level() >= PROTECTION_LEVEL

    # --- finding

    async def lookup(self, parent: int, name: bytes, *, caller: Caller | None = None) -> Attr:
        """Find a name. Raises ENOENT, ENOTDIR, ENAMETOOLONG, EACCES."""
        self.annexes.check_name(name)
        if parent >= PAST or name == SNAPSHOTS:
            return await self._snapshots.lookup(parent, name, caller)
        if len(name) > NAME_BYTES_MAX:
            raise FsError(errno.ENAMETOOLONG)
        if name in DOTS:  # of an inode found by its number: a file handle, not a path
            return await self._dots(parent, name)
        if caller is not None:
            access.may_enter(await self.getattr(parent), caller)
        return await self.entry(parent, name)

    async def entry(self, parent: int, name: bytes) -> Attr:
        """Find an entry of a directory, even its annex, without any check. Raises ENOENT."""
        found = self._known(parent, name)
        return found if found is not None else await self._look(parent, name)

    def try_lookup(self, parent: int, name: bytes, *, caller: Caller | None = None) -> Attr | None:
        """See `lookup`. Raises ENOENT, ENAMETOOLONG, EACCES."""
        if len(name) > NAME_BYTES_MAX:
            raise FsError(errno.ENAMETOOLONG)
        if name in RESERVED or name == ANNEX:
            return None
        if caller is not None:
            directory = self.client.cache.attr(parent)
            if directory is None:
                return None
            access.may_enter(directory, caller)
        return self._known(parent, name)

    def _known(self, parent: int, name: bytes) -> Attr | None:
        """Find a name in the cache. Raises ENOENT."""
        cache = self.client.cache
        known = cache.name(parent, name)
        if known is None:
            return None
        if not known.ino:
            raise FsError(errno.ENOENT)
        attr = cache.attr(known.ino)
        return None if attr is None else self.view(attr)

    def is_absent(self, parent: int, name: bytes) -> bool:
        """Tell whether `try_lookup` is sure to raise ENOENT, for whoever may look; costs less."""
        known = self.client.cache.name(parent, name)
        return (
            known is not None
            and not known.ino
            and len(name) <= NAME_BYTES_MAX
            and name not in RESERVED
        )

    def said(self, parent: int, name: bytes) -> int | None:
        """Give what counts now of a name: its inode, 0 when it is absent, None when not known."""
        known = self.client.cache.name(parent, name)
        return None if known is None else known.ino

    async def _look(self, parent: int, name: bytes) -> Attr:
        for left in reversed(range(LOOKS_MAX)):
            ino, attr = await self._lookup(parent, name)
            known = self.client.cache.name(parent, name)
            if known is not None and known.ino not in (0, ino):
                # changed here meanwhile, perhaps again and again: this is what counts now
                ino, attr = known.ino, self.client.cache.attr(known.ino)
            if attr is not None:
                return self.view(attr)
            try:
                attr = await self.getattr(ino)
            except FsError as error:  # the name led to an inode of another shard that went
                if error.errno != errno.ENOENT or not left:
                    raise
                continue
            known = self.client.cache.name(parent, name)  # the attributes are of a later moment
            still = (await self._lookup(parent, name))[0] if known is None else known.ino
            if still == ino or not left:
                return attr
        raise AssertionError("the last look decides")

    async def _dots(self, directory: int, name: bytes) -> Attr:
        here = await self.getattr(directory)
        if not here.nlink:
            raise FsError(errno.ENOENT)  # removed: a file handle of before does not lead there
        return await self.getattr(here.parent) if name == b".." and here.parent else here

    async def _lookup(self, parent: int, name: bytes) -> tuple[int, Attr | None]:
        client = self.client
        shard = shard_of(Ino(parent))
        lease = not client.inodes.recalled(parent)
        with client.fences.request() as token:
            request = meta.Lookup(
                shard=shard, session=client.session.id, parent=parent, name=name, lease=lease
            )
            reply: meta.LookupReply = await client.session.read(
                shard, "meta.lookup", request, deadline=client.deadline()
            )
            entry = reply.entry
            leased = client.cache.grant_directory(parent, reply.directory_lease, token)
            if entry is None:
                if leased:
                    absent = Name(name, 0, 0, UNKNOWN_COOKIE, reply.at)
                    client.cache.learn_name(parent, absent, token)
                raise FsError(errno.ENOENT)
            if leased:
                client.cache.learn_entry(parent, entry, reply.at, token)
            attr = entry.attr
            if attr is not None:
                self.learn(attr, reply.lease, token)
                self.found_in(parent, attr.ino)
                if self.outdated(attr):
                    attr = None
            return entry.ino, attr

    def found_in(self, directory: int, ino: int) -> None:
        """Note which directory led to an inode: others there are likely to be wanted, too."""
        if (inode := self.client.inodes.get(ino)) is not None:
            inode.parent = directory

    def try_getattr(self, ino: int) -> Attr | None:
        """See `getattr`."""
        attr = self.client.cache.attr(ino)
        if attr is None:
            return None
        file = self.client.inodes[ino].file
        if file is not None:
            return None if file.suspect else file.view(attr)
        return self.view(attr)

    async def getattr(self, ino: int) -> Attr:
        """Give attributes as this client sees them. Raises ENOENT."""
        if ino >= PAST:
            return await self._snapshots.getattr(ino)
        client = self.client
        file = client.inodes.file(ino)
        if file is not None and file.unclean:
            await client.ownership.sure(file, client.deadline())
        attr = client.cache.attr(ino)
        while attr is None:
            shard = shard_of(Ino(ino))
            lease = 0 if client.inodes.recalled(ino) else int(Lease.READ)
            with client.fences.request() as token:
                request = meta.GetAttr(shard=shard, session=client.session.id, ino=ino, lease=lease)
                reply: meta.GetAttrReply = await client.session.read(
                    shard, "meta.getattr", request, deadline=client.deadline()
                )
                self.learn(reply.attr, reply.lease, token)
            # where it crossed an own change that is known here; else it is asked for again
            attr = client.cache.attr(ino) if self.outdated(reply.attr) else reply.attr
        return self.view(attr)

    def outdated(self, attr: Attr) -> bool:
        """Tell whether a reply's attributes are of before an own change, answered or in line."""
        inode = self.client.inodes.get(attr.ino)
        if inode is None:
            return False
        if inode.pending is not None:
            return True
        return inode.file is not None and attr.version < inode.file.version

    def view(self, attr: Attr) -> Attr:
        """Lay over attributes what only this client knows yet."""
        client = self.client
        inode = client.inodes.get(attr.ino)
        if inode is None:
            return attr
        if inode.file is not None:
            return inode.file.view(attr)
        if inode.atime_ns > attr.atime_ns:
            return replace(attr, atime_ns=inode.atime_ns)
        return attr

    def touch(self, ino: int) -> None:
        """Note that a directory or symbolic link is read now."""
        inode = self.client.inodes.get(ino)
        if inode is not None and inode.attr is not None:
            self.client.access_times.note(inode, inode.attr, inode.attr.mtime_ns)

    def learn(self, attr: Attr, modes: int, token: int) -> None:
        """Take attributes and granted modes in. WRITE is taken in by `acquire` and `create`."""
        self.client.cache.learn_attr(attr, modes & Lease.READ, token)

    # --- making

    async def create(  # noqa: C901 - what an answer brings, one after another
        self, parent: int, name: bytes, mode: int, *, uid: int = 0, gid: int = 0, rdev: int = 0,
        target: bytes = b"", opened: bool = False, umask: int = 0, caller: Caller | None = None,
    ) -> tuple[Attr, File | None]:  # fmt: skip
        """Make whatever `mode` says. Raises EEXIST, ENOENT, ENOTDIR, ENAMETOOLONG, EMLINK...

        The umask is taken away where the directory has no default access list.

        With `opened` a regular file's state comes too, with one more open counted.
        """
        refuse(parent)
        client = self.client
        shard, regular = shard_of(Ino(parent)), stat.S_ISREG(mode)
        lease = int(Lease.READ)
        if regular or client.limits.delegate:
            lease |= Lease.WRITE
        op = meta.Create(
            parent=parent, name=name, mode=mode, uid=uid, gid=gid, rdev=rdev, target=target,
            lease=int(lease), umask=umask, caller=caller,
        )  # fmt: skip
        made = await client.local.create(op, client.deadline())
        if made is not None:
            return made, self.made(made, opened=opened) if regular else None
        with client.fences.request() as token:
            at, result = await client.session.mutate(shard, op, deadline=client.deadline())
            if not result.attrs:  # only a directory of another shard can be made so
                client.abandoned(op)
                return await self.getattr(result.ino), None
            attr, directory = result.attrs[0], result.attrs[1]
            client.cache.learn_change(directory, token)
            entry = Name(name, attr.ino, stat.S_IFMT(mode), UNKNOWN_COOKIE, at)
            client.cache.change_name(parent, entry, token)
            here = shard_of(Ino(attr.ino)) == shard
            inode = client.cache.learn_attr(attr, lease, token) if here else None
            if inode is not None:
                inode.xattr_names = frozenset()
                inode.complete = stat.S_ISDIR(mode)
            if not regular:
                if inode is not None and inode.modes & Lease.WRITE:
                    client.delegations.keep(attr.ino)
                elif stat.S_ISDIR(mode):
                    client.delegations.made(attr.ino)
                return attr, None
            file = client.ownership.file(attr.ino)
            if inode is not None:
                file.begin(attr)
            if opened:
                file.opens += 1
        if opened and inode is None:
            await self._pin_new(file)
        client.ownership.settle(file)
        return attr, file

    async def _pin_new(self, file: File) -> None:
        """Pin a file that was just created and opened. Raises ESTALE: it is already reclaimed."""
        try:
            await self.client.pin(file.ino, self.client.deadline())
        except BaseException as error:
            file.opens -= 1
            self.client.ownership.settle(file)
            if is_gone(error):
                raise FsError(errno.ESTALE, "the new file was removed at once") from error
            raise

    def try_create(
        self, parent: int, name: bytes, mode: int, *, uid: int = 0, gid: int = 0, rdev: int = 0,
        target: bytes = b"", umask: int = 0, caller: Caller | None = None,
    ) -> Attr | None:  # fmt: skip
        """See `create`; without opening it."""
        made = self.client.local.try_create(
            meta.Create(
                parent=parent, name=name, mode=mode, uid=uid, gid=gid, rdev=rdev, target=target,
                umask=umask, caller=caller,
            )
        )  # fmt: skip
        if made is not None and stat.S_ISREG(mode):
            self.made(made, opened=False)
        return made

    def made(self, attr: Attr, *, opened: bool) -> File:
        """Give the state of a file made ahead of its shard."""
        file = self.client.ownership.file(attr.ino)
        file.begin(attr)
        file.opens += opened
        self.client.ownership.settle(file)
        return file

    async def mkdir(
        self, parent: int, name: bytes, mode: int, *, uid: int = 0, gid: int = 0,
        umask: int = 0, caller: Caller | None = None,
    ) -> Attr:  # fmt: skip
        """Make a directory; a privileged client makes an annex by its name."""
        if name == ANNEX and self.annexes.privileged:
            return await self.annexes.make(parent)
        mode = stat.S_IFDIR | stat.S_IMODE(mode)
        made = self.create(parent, name, mode, uid=uid, gid=gid, umask=umask, caller=caller)
        return (await made)[0]

    async def mknod(
        self, parent: int, name: bytes, mode: int, rdev: int = 0, *, uid: int = 0, gid: int = 0,
        umask: int = 0, caller: Caller | None = None,
    ) -> Attr:  # fmt: skip
        """Make a file or a special file; a mode without a type means a regular one."""
        mode = mode if stat.S_IFMT(mode) else mode | stat.S_IFREG
        made = self.create(
            parent, name, mode, uid=uid, gid=gid, rdev=rdev, umask=umask, caller=caller
        )
        return (await made)[0]

    async def symlink(
        self, parent: int, name: bytes, target: bytes, *, uid: int = 0, gid: int = 0,
        caller: Caller | None = None,
    ) -> Attr:  # fmt: skip
        """Make a symbolic link."""
        mode = stat.S_IFLNK | 0o777
        made = self.create(parent, name, mode, uid=uid, gid=gid, target=target, caller=caller)
        return (await made)[0]

    async def readlink(self, ino: int) -> bytes:
        """Give where a symbolic link points. Raises EINVAL."""
        return self._target(ino, await self.getattr(ino))

    def try_readlink(self, ino: int) -> bytes | None:
        """See `readlink`. Raises EINVAL."""
        attr = self.client.cache.attr(ino)
        return None if attr is None else self._target(ino, attr)

    def _target(self, ino: int, attr: Attr) -> bytes:
        if not stat.S_ISLNK(attr.mode):
            raise FsError(errno.EINVAL)
        self.touch(ino)
        return attr.target

    async def link(
        self, ino: int, parent: int, name: bytes, *, caller: Caller | None = None
    ) -> Attr:
        """Give a non-directory another name."""
        refuse(ino, parent)
        client = self.client
        op = meta.Link(
            ino=ino, parent=parent, name=name, caller=caller, keeps_versions=self._keeps_versions()
        )
        linked = await client.local.link(op, client.deadline())
        if linked is not None:
            return self.view(linked)
        await client.commit(ino)
        shard = shard_of(Ino(parent))
        with client.fences.request() as token:
            at, result = await client.session.mutate(shard, op, deadline=client.deadline())
            if not result.attrs:
                client.abandoned(op)
                return await self.getattr(ino)
            for attr in result.attrs:
                client.cache.learn_change(attr, token)
            attr = result.attrs[0]
            entry = Name(name, ino, stat.S_IFMT(attr.mode), UNKNOWN_COOKIE, at)
            client.cache.change_name(parent, entry, token)
        return self.view(attr)

    def try_link(
        self, ino: int, parent: int, name: bytes, *, caller: Caller | None = None
    ) -> Attr | None:
        """See `link`."""
        op = meta.Link(ino=ino, parent=parent, name=name, caller=caller)
        attr = self.client.local.try_link(op)
        return None if attr is None else self.view(attr)

    # --- removing, moving

    async def unlink(
        self, parent: int, name: bytes, *, ino: int = 0, caller: Caller | None = None
    ) -> None:
        """Remove a name that is not a directory; an open file lives on until its last close.

        `ino`: the inode that must have the name; else ESTALE. 0: any.
        """
        if parent == TRASH:
            await self._snapshots.trash.purge(name)
            return
        refuse(parent)
        op = meta.Unlink(
            parent=parent, name=name, ino=ino, caller=caller, keeps_versions=self._keeps_versions()
        )
        await self.client.session.ensure(shard_of(Ino(parent)), self.client.deadline())
        linked = await self._linked(parent, name) if self._has_trash(parent) else 0
        if not await self.client.local.unlink(op, self.client.deadline()):
            async with self._unlinking(parent, name):
                gone = await self._remove(op)
            if gone is not None:
                await self._unlinked(gone)
                linked = gone.ino if gone.nlink and self._has_trash(parent) else 0
        if linked:
            try:
                link = link_notes.RemovedLink(linked, parent, 0, name)
                await self.note_removed_link(parent, link)
            except CfsError as error:  # the name is removed: a full quota must not make `rm` fail
                _LOG.warning("removed_link_not_kept", ino=linked, error=str(error))

    def _has_trash(self, parent: int) -> bool:
        return self.client.session.keeps_removed(parent)

    async def _linked(self, parent: int, name: bytes) -> int:
        """Return the inode behind a name if it is a file that has other names, else 0."""
        try:
            attr = await self.lookup(parent, name)
        except FsError:
            return 0  # the removal reports it
        return attr.ino if attr.nlink > 1 and not stat.S_ISDIR(attr.mode) else 0

    async def note_removed_link(self, directory: int, link: link_notes.RemovedLink) -> None:
        """Put a note into the trash, by way of a directory; see `link_notes`."""
        client = self.client
        note = link_notes.temporary_name(client.session.id, client.clock.time_ns())
        op = meta.Unlink(parent=directory, name=note)
        with trio.CancelScope(shield=True):  # an interrupted caller must not leave the link there
            await self.create(
                directory, note, link_notes.MODE, rdev=link_notes.MARK, target=link.target()
            )
            if not await client.local.unlink(op, client.deadline()):
                await self._remove(op)

    def try_unlink(self, parent: int, name: bytes, *, caller: Caller | None = None) -> bool | None:
        """See `unlink`: True when it is removed."""
        if self._has_trash(parent):
            inode = self.client.inodes.get(self.said(parent, name) or 0)
            if inode is not None and inode.linked:
                return None
        op = meta.Unlink(parent=parent, name=name, caller=caller)
        return self.client.local.try_unlink(op)

    async def rmdir(self, parent: int, name: bytes, *, caller: Caller | None = None) -> None:
        """Remove an empty directory; see `annexes` for one that has only an annex."""
        self.annexes.check_name(name)
        try:
            await self._rmdir(parent, name, caller)
        except FsError as error:
            if not await self._emptied(error, parent, name, caller):
                raise
            await self._rmdir(parent, name, caller)

    async def _emptied(
        self, error: FsError, parent: int, name: bytes, caller: Caller | None
    ) -> bool:
        """Remove the annex of a directory if only that caused `error`; tell whether it did."""
        if error.errno != errno.ENOTEMPTY or self.annexes.privileged or name in DOTS:
            return False
        if parent >= PAST or not self.annexes.available:
            return False
        there = await self.entry(parent, name)
        access.may_remove(await self.getattr(parent), there, caller)
        return await self.annexes.remove(there.ino, caller)

    async def remove_entry(self, parent: int, name: bytes, kind: int) -> None:
        """Remove a file or an empty directory, even an annex, without any check."""
        await (
            self._rmdir(parent, name, None) if kind == stat.S_IFDIR else self.unlink(parent, name)
        )

    async def _rmdir(self, parent: int, name: bytes, caller: Caller | None) -> None:
        if parent == TRASH:
            await self._snapshots.trash.purge(name)
            return
        refuse(parent)
        op = meta.Rmdir(parent=parent, name=name, caller=caller)
        if await self.client.local.rmdir(op, self.client.deadline()):
            return
        await self._find(parent, name)  # nothing may be made in it from now on
        await self._remove(op)

    def try_rmdir(self, parent: int, name: bytes, *, caller: Caller | None = None) -> bool | None:
        """See `rmdir`: True when it is removed."""
        op = meta.Rmdir(parent=parent, name=name, caller=caller)
        return None if name == ANNEX else self._unless_not_empty(self.client.local.try_rmdir, op)

    def _unless_not_empty(self, attempt: Callable[[_Op], bool | None], op: _Op) -> bool | None:
        """Leave ENOTEMPTY to the method that can wait: the only entry may be an annex."""
        try:
            return attempt(op)
        except FsError as error:
            if error.errno != errno.ENOTEMPTY or not self.annexes.available:
                raise
            return None

    async def _remove(self, op: meta.Unlink | meta.Rmdir) -> Attr | None:
        """Have the shard remove a name; give what it led to, as far as that shard tells."""
        client = self.client
        shard = shard_of(Ino(op.parent))
        with client.fences.request() as token:
            at, result = await client.session.mutate(shard, op, deadline=client.deadline())
            if not result.attrs:
                client.abandoned(op)
                return None
            for attr in result.attrs:
                client.cache.learn_change(attr, token)
            absent = Name(op.name, 0, 0, UNKNOWN_COOKIE, at)
            client.cache.change_name(op.parent, absent, token)
        return result.attrs[0]

    async def rename(
        self, parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int = 0, *,
        replaces: int = -1, caller: Caller | None = None,
    ) -> None:  # fmt: skip
        """Move a name as renameat2 does; `flags`: RENAME_NOREPLACE, RENAME_EXCHANGE.

        `replaces`: who must be at the new name, 0: nobody; else ESTALE. -1: whoever is.
        """
        if parent == TRASH and new_parent < PAST:
            ino, note = await self._snapshots.thrown(name)
            await self.link(ino, new_parent, new_name)
            if note:
                await self._snapshots.trash.purge(name)
            return
        refuse(parent, new_parent)
        op = meta.Rename(
            parent=parent, name=name, new_parent=new_parent, new_name=new_name, flags=flags,
            replaces=replaces, caller=caller, keeps_versions=self._keeps_versions(),
        )  # fmt: skip
        try:
            await self._rename(op)
        except FsError as error:
            if not await self._emptied(error, new_parent, new_name, caller):
                raise
            await self._rename(op)

    async def _rename(self, op: meta.Rename) -> None:
        client, flags = self.client, op.flags
        parent, name, new_parent, new_name = op.parent, op.name, op.new_parent, op.new_name
        if await client.local.rename(op, client.deadline()):
            return
        moved = await self._find(parent, name)
        if moved is None:
            raise FsError(errno.ENOENT)
        await client.commit(moved)
        async with self._unlinking(new_parent, new_name) as replaced:
            if flags & RENAME_EXCHANGE and replaced is not None:
                await client.commit(replaced)
            gone = await self._move(op, moved)
        for attr in gone:
            await self._unlinked(attr)

    async def _move(self, op: meta.Rename, moved: int) -> tuple[Attr, ...]:
        """Have the shard rename inode `moved`; return the replaced inode, if the shard names it."""
        client, flags = self.client, op.flags
        parent, name, new_parent, new_name = op.parent, op.name, op.new_parent, op.new_name
        shard = shard_of(Ino(new_parent))
        with client.fences.request() as token:
            at, result = await client.session.mutate(shard, op, deadline=client.deadline())
            if not result.attrs:
                client.abandoned(op)
                return ()
            for attr in result.attrs:
                client.cache.learn_change(attr, token)
            attr = result.attrs[0]
            # a file that has both names keeps both: who else may have given it the other just now?
            single = attr.nlink == 1 or stat.S_ISDIR(attr.mode)
            plain = single and not flags & RENAME_EXCHANGE and attr.ino == moved
            if plain and shard_of(Ino(parent)) == shard:
                cache = client.cache
                cache.change_name(parent, Name(name, 0, 0, UNKNOWN_COOKIE, at), token)
                kind = stat.S_IFMT(attr.mode)
                entry = Name(new_name, moved, kind, UNKNOWN_COOKIE, at)
                cache.change_name(new_parent, entry, token)
            else:
                client.cache.unlearn_name(parent, name)
                client.cache.unlearn_name(new_parent, new_name)
        return result.attrs[3:]

    def try_rename(
        self, parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int = 0, *,
        caller: Caller | None = None,
    ) -> bool | None:  # fmt: skip
        """See `rename`: True when it is moved."""
        op = meta.Rename(
            parent=parent, name=name, new_parent=new_parent, new_name=new_name, flags=flags,
            caller=caller,
        )  # fmt: skip
        return self._unless_not_empty(self.client.local.try_rename, op)

    async def _find(self, parent: int, name: bytes) -> int | None:
        known = self.client.cache.name(parent, name)
        if known is not None:
            return known.ino or None
        try:
            return (await self._lookup(parent, name))[0]
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return None

    @contextlib.asynccontextmanager
    async def _unlinking(self, parent: int, name: bytes) -> AsyncIterator[int | None]:
        """Prepare the inode behind a name that the shard is about to remove; yield its number.

        It is pinned if it is open here, or opened before the block ends. If it stays, under other
        names or in the trash, its dirty data is committed first.
        """
        client = self.client
        ino = await self._find(parent, name)
        if ino is None:
            yield None
            return
        with client.unlinked.expecting(ino):
            await self._pin_if_open(ino)
            if self._has_trash(parent) or client.inodes[ino].linked:
                await client.commit(ino)
            yield ino

    async def _pin_if_open(self, ino: int) -> None:
        file = self.client.inodes.file(ino)
        if file is not None and file.opens and not file.pinned:
            try:
                await self.client.pin(ino, self.client.deadline())
            except FsError as error:  # an open that is still under way meets the same error
                if not is_gone(error):
                    raise

    async def _unlinked(self, attr: Attr) -> None:
        """Deal with a file that the shard has taken a name from, if that was its last."""
        file = self.client.inodes.file(attr.ino)
        if attr.nlink == 0 and file is not None:
            self.client.unlinked.removed(file)
            await self._pin_if_open(attr.ino)  # the name may have led to another file before


def is_gone(error: BaseException) -> bool:
    """Return whether an error says that an inode or a name does not exist."""
    return isinstance(error, FsError) and error.errno == errno.ENOENT
