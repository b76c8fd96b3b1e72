"""FUSE handlers for lookups and namespace changes.

Lookups are served from the leased cache where possible. Changes either wait for the shard or, in a
delegated directory, complete asynchronously.
"""

from __future__ import annotations

import errno
import functools
import stat
from collections.abc import Awaitable, Callable

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.fs.client.names import LOOKUP_ATTEMPTS_MAX, RENAME_EXCHANGE, RENAME_NOREPLACE
from cfs.fs.gateway.fuse.kernel import message, whiteout
from cfs.fs.gateway.fuse.kernel.message import FORGET_ONE, Request
from cfs.fs.gateway.fuse.kernel.replies import DONE, HandlerResult, Handlers
from cfs.fs.gateway.fuse.permissions import Name

_RENAME = RENAME_NOREPLACE | RENAME_EXCHANGE


class Names(Handlers):
    """FUSE handlers that look up, create, remove and rename directory entries."""

    def lookup(self, request: Request) -> HandlerResult:
        """Handle the FUSE LOOKUP request."""
        parent, name = request.node, request.names[0]
        caller = self.caller(request)
        if self.replaced.needs_pins(request.pid):
            find = functools.partial(self.replaced.find_and_pin, request.pid)
            return self._lookup(find, parent, name, caller, request.pid)
        if self.aliases.expects_retry(request.pid):
            return self._lookup(self.files.lookup, parent, name, caller, request.pid)
        if caller is None and self.files.is_absent(parent, name):
            # fast path: a negative lookup precedes every file creation
            timeout_s = self.entries.grant_timeout(parent, name, self.attr_s(parent), raced=None)
            if timeout_s:
                return message.negative_entry(timeout_s)
        try:
            attr = self.files.try_lookup(parent, name, caller=caller)
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return self._absent(parent, name, error)
        if attr is None or self.aliases.has_moved(attr.ino, parent, name):
            return self._lookup(self.files.lookup, parent, name, caller, request.pid)
        if not self.invalidator.padding_hides(attr.ino, attr.size):
            return self.entry(attr, parent, name, thread=request.pid)
        entry = functools.partial(self.entry, attr, parent, name, thread=request.pid)
        return self.sized_reply(attr, entry)

    async def _lookup(
        self,
        find: Callable[..., Awaitable[Attr]],
        parent: int,
        name: bytes,
        caller: Caller | None,
        thread: int,
    ) -> bytes:
        await self.aliases.before_retry(thread)
        try:
            attr = await find(parent, name, caller=caller)
            for _ in range(LOOKUP_ATTEMPTS_MAX):
                moved = attr.ino
                if not self.aliases.has_moved(moved, parent, name):
                    break
                await self.aliases.evict(moved, parent, thread)
                attr = await find(parent, name, caller=caller)
                if attr.ino == moved:
                    break
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return self._absent(parent, name, error)
        await self.invalidator.before_size(attr.ino, attr.size)
        return self.entry(attr, parent, name, thread=thread)

    def _absent(self, parent: int, name: bytes, error: FsError) -> bytes:
        """Answer a failed FUSE LOOKUP with a negative entry if cacheable, else raise its error."""
        timeout_s = self.replies.entry_s(parent, name, 0)
        if not timeout_s:
            raise error
        return message.negative_entry(timeout_s)

    async def _created(self, creation: Awaitable[Attr], parent: int, name: bytes) -> bytes:
        attr = await creation
        await self.invalidator.before_size(attr.ino, attr.size)
        return self._named(attr, parent, name)

    def _named(self, attr: Attr, parent: int, name: bytes) -> bytes:
        return self.entry(attr, parent, name, overwrites=True)

    def forget(self, request: Request) -> HandlerResult:
        """Handle the FUSE FORGET request."""
        self._forget(request.node, request.fields[0])
        return None

    def batch_forget(self, request: Request) -> HandlerResult:
        """Handle the FUSE BATCH_FORGET request."""
        size = FORGET_ONE.size * request.fields[0]
        for ino, count in FORGET_ONE.iter_unpack(request.data[:size]):
            self._forget(ino, count)
        return None

    def _forget(self, ino: int, count: int) -> None:
        self.inodes.forget(((ino, count),))
        if not self.inodes.is_cached(ino):
            self.aliases.forgotten(ino)

    def readlink(self, request: Request) -> HandlerResult:
        """Handle the FUSE READLINK request."""
        target = self.files.try_readlink(request.node)
        return self.files.readlink(request.node) if target is None else target

    def symlink(self, request: Request) -> HandlerResult:
        """Handle the FUSE SYMLINK request."""
        name, target = request.names[0], request.names[1]
        creator = self.creator(request)
        mode = stat.S_IFLNK | 0o777
        created = self.files.try_create(request.node, name, mode, target=target, **creator)
        if created is not None:
            return self.entry(created, request.node, name)
        creation = self.files.symlink(request.node, name, target, **creator)
        return self._created(creation, request.node, name)

    def mknod(self, request: Request) -> HandlerResult:
        """Handle the FUSE MKNOD request."""
        mode, rdev, umask, _ = request.fields
        parent, name, creator = request.node, request.names[0], self.creator(request, mode)
        creation = self.files.mknod(parent, name, mode, rdev, umask=umask, **creator)
        return self._created(creation, parent, name)

    def mkdir(self, request: Request) -> HandlerResult:
        """Handle the FUSE MKDIR request."""
        mode, umask = stat.S_IFDIR | stat.S_IMODE(request.fields[0]), request.fields[1]
        parent, name, creator = request.node, request.names[0], self.creator(request)
        created = self.files.try_create(parent, name, mode, umask=umask, **creator)
        if created is not None:
            return self.entry(created, parent, name)
        creation = self.files.mkdir(parent, name, mode, umask=umask, **creator)
        return self._created(creation, parent, name)

    def link(self, request: Request) -> HandlerResult:
        """Handle the FUSE LINK request."""
        ino, parent, name = request.fields[0], request.node, request.names[0]
        caller = self.caller(request)
        linked = self.files.try_link(ino, parent, name, caller=caller)
        if linked is not None:
            return self.sized_reply(linked, functools.partial(self._named, linked, parent, name))
        return self._created(self.files.link(ino, parent, name, caller=caller), parent, name)

    def unlink(self, request: Request) -> HandlerResult:
        """Handle the FUSE UNLINK request."""
        name, caller = (request.node, request.names[0]), self.caller(request)
        if not self.replies.journals.may_remove(request.pid, *name):
            return self._unlink_journal(request, name)
        if self._is_decided(name) and self.files.try_unlink(*name, caller=caller):
            return DONE
        return self._remove(request, functools.partial(self.files.unlink, *name), name)

    async def _unlink_journal(self, request: Request, name: Name) -> bytes:
        await self.replies.journals.check_removal(request.pid, *name)
        return await self._remove(request, functools.partial(self.files.unlink, *name), name)

    def rmdir(self, request: Request) -> HandlerResult:
        """Handle the FUSE RMDIR request."""
        name, caller = (request.node, request.names[0]), self.caller(request)
        if self._is_decided(name) and self.files.try_rmdir(*name, caller=caller):
            return DONE
        return self._remove(request, functools.partial(self.files.rmdir, *name), name)

    def _is_decided(self, *names: Name) -> bool:
        return not self.inodes.sticky or self.permissions.is_removal_decided(*names)

    async def _remove(
        self, request: Request, remove: Callable[..., Awaitable[None]], *names: Name
    ) -> bytes:
        await remove(caller=await self.permissions.remover(request, *names))
        return DONE

    def rename(self, request: Request) -> HandlerResult:
        """Handle the FUSE RENAME request."""
        return self._rename(request, request.fields[0], 0)

    def rename2(self, request: Request) -> HandlerResult:
        """Handle FUSE RENAME2, with RENAME_NOREPLACE, RENAME_EXCHANGE or RENAME_WHITEOUT."""
        new_parent, flags, _ = request.fields
        if flags & ~RENAME_NOREPLACE == whiteout.WHITEOUT:
            move = request.node, request.names[0], new_parent, request.names[1]
            moving = functools.partial(
                whiteout.move,
                self.files,
                move,
                flags,
                temporary=b".whiteout-%d" % request.unique,
                creator=self.creator(request),
            )
            return self._move(request, moving, (move[:2], move[2:]), flags)
        if flags & ~_RENAME:
            raise FsError(errno.EINVAL)
        return self._rename(request, new_parent, flags)

    def _rename(self, request: Request, new_parent: int, flags: int) -> HandlerResult:
        move = request.node, request.names[0], new_parent, request.names[1]
        names, caller = (move[:2], move[2:]), self.caller(request)
        if not (self._is_decided(*names) and self.files.try_rename(*move, flags, caller=caller)):
            moving = functools.partial(self.files.rename, *move, flags)
            return self._move(request, moving, names, flags)
        self.entries.moved(*move)
        return self._renamed(names, flags)

    async def _move(
        self,
        request: Request,
        move: Callable[..., Awaitable[None]],
        names: tuple[Name, Name],
        flags: int,
    ) -> bytes:
        await self._remove(request, move, *names)
        return self._renamed(names, flags)

    def _renamed(self, names: tuple[Name, Name], flags: int) -> bytes:
        exchange = bool(flags & RENAME_EXCHANGE)
        self.aliases.renamed(*names, exchange=exchange)
        for name in names if exchange else names[1:]:
            self.inodes.named(self.files.said(*name) or 0, *name)
        return DONE
