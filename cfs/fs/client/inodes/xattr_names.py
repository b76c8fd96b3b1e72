"""Caches the names of extended attributes, for many inodes per request.

`ls -l`, `cp -a` and backup tools list xattrs file by file, and few files have any. So the shard's
reply also gives the surrounding range of inode numbers that have none; files created in sequence
have consecutive numbers. The client applies that range to inodes whose READ lease predates the
request.

ACLs are not stored as xattrs. They are part of the attributes and are only presented as xattrs.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from cfs.core.api import meta
from cfs.core.api.meta import Attr, Caller
from cfs.core.api.methods import META_GETXATTR, META_LISTXATTR
from cfs.core.errors import FsError
from cfs.core.meta import acl as lists
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.inode import XATTR_CACHED_MAX, Inode
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.shards.session import Session

REACH = 512
"""Distance in inode numbers within which other inodes' xattr names are prefetched.

This many numbers on each side of the requested inode are checked.

Checking them takes a tenth of a request's cost.
"""


class XattrNames:
    """Lists xattr names, from the cache if a lease covers them."""

    def __init__(self, session: Session, replies: Replies, cache: Cache) -> None:
        self._session = session
        self._replies = replies
        self._cache = cache
        self._inodes = cache.inodes
        self.is_eager = False
        """Whether all values come with a file's attributes, because most files need them."""

    async def of(self, ino: int, deadline: float) -> frozenset[bytes]:
        """Return the names of all extended attributes of an inode. Raises ENOENT."""
        if (state := self._cache.contended.state(ino)) and state.xattrs is not None:
            return frozenset(state.xattrs)
        inode = self._inodes[ino]
        if inode.xattr_names is not None and self._cache.leased(inode):
            return inode.xattr_names
        nearby = [] if self.is_eager else self._uncached_nearby(inode)
        with self._replies.request() as token:
            request = meta.ListXattr(
                shard=inode.shard, session=self._session.id, ino=ino, values=self.is_eager
            )
            before = inode.attr
            reply: meta.XattrReply = await self._session.read(
                inode.shard, META_LISTXATTR, request, deadline=deadline
            )
            names = frozenset(reply.names)
            self._store(inode, names, token)
            if before is not None:
                self.store_all(before, reply.values, token)
            first, last = reply.bare
            for other in nearby:
                if first <= other.ino <= last and other.xattr_names is None:
                    self._store(other, frozenset(), token)
        return names

    async def value(self, ino: int, name: bytes, deadline: float) -> bytes:
        """Return the value of an extended attribute, and cache a short one. Raises ENODATA."""
        if (state := self._cache.contended.state(ino)) and state.xattrs and name in state.xattrs:
            return state.xattrs[name]
        inode = self._inodes[ino]
        if self._cache.leased(inode) and name in inode.xattrs:
            return inode.xattrs[name]
        with self._replies.request() as token:
            request = meta.GetXattr(shard=inode.shard, session=self._session.id, ino=ino, name=name)
            reply: meta.XattrReply = await self._session.read(
                inode.shard, META_GETXATTR, request, deadline=deadline
            )
            cached = self._inodes.get(ino)
            if (
                cached is not None
                and self._cache.leased(cached)
                and len(reply.value) <= XATTR_CACHED_MAX
                and self._replies.passes(token, ino)
            ):
                cached.xattrs[name] = reply.value
        return reply.value

    def store_all(self, attr: Attr, values: dict[bytes, bytes] | None, token: int) -> None:
        """Cache all extended attributes of an inode, if a reply has those of the version `attr`."""
        inode = self._inodes.get(attr.ino)
        if values is None or inode is None or inode.pending is not None or inode.attr is None:
            return
        is_covered = self._cache.leased(inode) and self._replies.passes(token, attr.ino)
        if is_covered and inode.attr.version == attr.version:
            inode.xattr_names, inode.xattrs = frozenset(values), values

    @contextmanager
    def changing(
        self, ops: Sequence[meta.SetXattr | meta.RemoveXattr], token: int
    ) -> Iterator[None]:
        """Update the cache after a block that sends changes of one inode.

        The cache is dropped instead if the block fails, or overlaps a recall or another change.
        """
        ino = ops[0].ino
        try:
            yield
            inode = self._inodes[ino]
            is_valid = self._cache.leased(inode) and self._replies.passes(token, ino)
            names, values = inode.xattr_names, inode.xattrs
        finally:
            inode = self._inodes[ino]
            inode.xattr_names, inode.xattrs = None, {}
            self._replies.close_ino(ino)
        if names is None or not is_valid:
            return
        for op in (op for op in ops if op.name not in lists.NAMES):
            values.pop(op.name, None)
            names = names | {op.name} if isinstance(op, meta.SetXattr) else names - {op.name}
            if isinstance(op, meta.SetXattr) and len(op.value) <= XATTR_CACHED_MAX:
                values[op.name] = op.value
        inode.xattr_names, inode.xattrs = names, values

    def _store(self, inode: Inode, names: frozenset[bytes], token: int) -> None:
        if self._cache.leased(inode) and self._replies.passes(token, inode.ino):
            inode.xattr_names = names

    def _uncached_nearby(self, inode: Inode) -> list[Inode]:
        """Return the leased inodes, close by number, whose xattr names should be prefetched."""
        numbers = range(inode.ino - REACH, inode.ino + REACH + 1)
        near = (other for other in map(self._inodes.get, numbers) if other is not None)
        return [
            other
            for other in near
            if other.xattr_names is None
            and other.shard == inode.shard
            and other is not inode
            and self._cache.leased(other)
        ]


def acl_xattr(attr: Attr, name: bytes) -> bytes:
    """Return an ACL in its xattr encoding. Raises ENODATA."""
    value = lists.xattr_value(name, attr.mode, attr.acl, attr.default_acl)
    if value is None:
        raise FsError(errno.ENODATA)
    return value


def stored_acl(attr: Attr, name: bytes) -> bytes:
    """Return an inode's access or default POSIX ACL as stored alongside its mode bits.

    Raises ENODATA.
    """
    stored = attr.acl if name == lists.ACCESS else attr.default_acl
    if not stored:
        raise FsError(errno.ENODATA)
    return stored


def visible_xattrs(attr: Attr, names: frozenset[bytes], caller: Caller | None) -> frozenset[bytes]:
    """Return the xattr names visible to a caller: ACLs included, `trusted.*` only for root."""
    if attr.acl:
        names |= {lists.ACCESS}
    if attr.default_acl:
        names |= {lists.DEFAULT}
    if caller is None or caller.is_root:
        return names
    return frozenset(name for name in names if not name.startswith(b"trusted."))
