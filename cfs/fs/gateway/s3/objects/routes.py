"""Resolves object keys through a bucket's directories, creating missing ones on request.

Every step is checked against a `Principal`, as for that user's programs on a mount. Symbolic links
are never followed, so no key leads out of its bucket.

A request resolves its key several times, and takes some steps as root. Its `Trail` makes each name
lead to the directory that was checked first, even if that has been renamed or swapped since.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Self, TypeVar

import trio

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError, suppress_errno
from cfs.core.meta import access, acl, protection
from cfs.fs.client.description import SILENT_POLL_S, stored_non_directory
from cfs.fs.client.files import Files
from cfs.fs.client.inodes.xattr_names import acl_xattr
from cfs.fs.client.names import RENAME_NOREPLACE
from cfs.fs.gateway.s3.objects import folders, keys
from cfs.fs.gateway.s3.objects.unfinished import Unfinished
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.net.keyed_locks import KeyedLocks
from cfs.net.ports import Entropy, WallClock
from cfs.net.system import SystemClock, SystemEntropy

AREA_MODE = 0o700
_T = TypeVar("_T")

UMASK = 0o022
TRIES = 16
"""Maximum attempts at an operation whose files or directories change concurrently."""
LEFT_MAX = 16
"""Directories up to this many entries are checked for abandoned temporary files."""


@dataclass(frozen=True, slots=True)
class Principal:
    """The user identity that an S3 request runs as."""

    uid: int
    gid: int
    caller: Caller | None
    """The credentials for permission checks; None for root, which is not checked."""


@dataclass(slots=True)
class Trail:
    """The directories that one request has passed."""

    found: dict[tuple[int, bytes], tuple[bytes, int]] = field(default_factory=dict)
    """The name and the inode of each, by its parent and its part of the key."""
    made: set[int] = field(default_factory=set)
    """Those that the request has created."""


@dataclass(frozen=True, slots=True)
class Bucket:
    """A bucket's directory and the user identity that accesses it."""

    name: str
    ino: int
    principal: Principal
    guest: Caller | None = None
    """A requester who borrows `principal`, but must pass the directories below the bucket's too."""
    trail: Trail | None = field(default=None, compare=False)
    """None for work on any number of keys, in which each step must check for itself."""

    @property
    def is_owner_enforced(self) -> bool:
        """Whether the bucket's owner owns what other users store in it."""
        return False

    def with_trail(self) -> Self:
        """Return the bucket with a new trail, for the steps of one operation."""
        return replace(self, trail=Trail())

    def check_guest(self, route: Route, *, writes: bool) -> None:
        """Raise EACCES unless the guest, if any, may pass a route, or write at its end.

        A guest writes in the directories of the bucket's owner and in those open to the guest, but
        in no sticky one: the borrowed credentials would reach the files of others.
        """
        if self.guest is None:
            return
        made = self.trail.made if self.trail else ()
        found = [directory for directory in route.directories if directory.ino not in made]
        for directory in found[1:]:
            access.may_enter(directory, self.guest)
        if writes and found[-1].mode & stat.S_ISVTX:
            raise FsError(errno.EACCES, "public access and ACLs end at a sticky directory")
        if writes and found[-1].uid != found[0].uid:
            access.check(found[-1], self.guest, access.WRITE)


GATEWAY = Principal(0, 0, None)
"""The gateway's own root identity, for directories that only the gateway can modify."""


class DirEntry(NamedTuple):
    """A directory entry: parent inode and name."""

    parent: int
    name: bytes


class Route(NamedTuple):
    """The existing directories on an object key's path, all of which the requester may search."""

    parts: list[bytes]
    directories: list[Attr]
    """The attributes of the existing directories on an S3 key's path, starting at the bucket."""
    dentries: list[DirEntry]
    """The directory entries of the path's directories below the bucket."""

    @property
    def guard(self) -> Attr:
        """The innermost directory on an S3 object key's path, whose permissions govern the object.

        They apply wherever the object is stored.
        """
        return self.directories[-1]

    @property
    def is_complete(self) -> bool:
        """Whether all parent directories of the S3 object key exist."""
        return len(self.directories) == len(self.parts)

    def rest(self, depth: int) -> bytes:
        """Return an S3 object key without its first `depth` path components."""
        return b"/".join(self.parts[depth:])

    def check_addition(self, caller: Caller | None) -> None:
        """Check that the caller may store a file under this key. Raises EACCES, EPERM."""
        access.may_add(self.guard, caller)
        protection.check_entries(self.guard.ino, self.guard, removes=False)

    def check_removal(self, attr: Attr, caller: Caller | None) -> None:
        """Check that the caller may remove or replace this key's file. Raises EACCES, EPERM.

        A sticky directory also protects the files that are older than the directories below it.
        Otherwise any user could take over hidden files by making a directory on their path.
        """
        access.may_remove(self.guard, attr, caller)
        protection.check_entries(self.guard.ino, self.guard, removes=True)
        for outer, inner in zip(self.directories[-2::-1], self.directories[::-1], strict=False):
            if inner.btime_ns <= attr.btime_ns:
                return
            if outer.mode & stat.S_ISVTX:
                access.may_remove(outer, attr, caller)


class Area(NamedTuple):
    """A hidden directory for S3 keys that are not valid paths, old versions and uploads."""

    dentry: DirEntry
    attr: Attr
    principal: Principal
    """The user identity with which the S3 gateway accesses its hidden state directory."""

    @property
    def is_annex(self) -> bool:
        """Whether this S3 state directory serves one directory, rather than a whole bucket.

        The latter is a bucket's legacy `.s3`.
        """
        return self.dentry.name == ANNEX


class Routes:
    """Resolves, creates and removes the directories on the paths of object keys."""

    def __init__(
        self, files: Files, clock: WallClock | None = None, entropy: Entropy | None = None
    ) -> None:
        files.annexes.privileged = files.retention.keeps_versions = True
        files.client.xattr_names.is_eager = True
        self.files = files
        self._clock = clock or SystemClock()
        self._making = KeyedLocks()
        self._unfinished = Unfinished(files, entropy or SystemEntropy())

    async def route(self, bucket: Bucket, key: bytes, *, make: bool = False) -> Route:
        """Resolve an S3 object key through its existing directories. Raises EACCES.

        With `make`, create the missing directories as far as the key is a valid path. That raises
        ENOENT if a directory is concurrently removed with its last key.
        """
        principal, trail = bucket.principal, bucket.trail
        route = Route(keys.parts_of(key), [await self.files.getattr(bucket.ino)], [])
        for part in route.parts[:-1]:
            parent = route.guard.ino
            name, attr = await self._descend(bucket, parent, part)
            if attr is None and make and keys.is_part(name):
                await self._will_add(bucket, route)
                model = route.guard if _is_for_owner(bucket, route) else None
                attr = await self.enter(parent, name, principal, model=model, trail=trail)
            if attr is None or not stat.S_ISDIR(attr.mode):
                break
            if trail is not None:
                trail.found[parent, part] = name, attr.ino
            route.directories.append(attr)
            route.dentries.append(DirEntry(parent, name))
        access.may_enter(route.guard, principal.caller)
        bucket.check_guest(route, writes=False)
        if make:
            await self._will_add(bucket, route)
        return route

    async def _descend(self, bucket: Bucket, parent: int, part: bytes) -> tuple[bytes, Attr | None]:
        """Take a `step`, but to the directory on the trail for as long as that exists."""
        name, attr = await self.step(parent, part, bucket.principal, descends=True)
        known = bucket.trail.found.get((parent, part)) if bucket.trail else None
        if known is not None and (attr is None or attr.ino != known[1]):
            with suppress_errno(errno.ENOENT):
                if (moved := await self.files.getattr(known[1])).nlink:
                    return known[0], moved
        return name, attr

    async def _will_add(self, bucket: Bucket, route: Route) -> None:
        route.check_addition(bucket.principal.caller)
        bucket.check_guest(route, writes=True)
        if route.dentries and route.guard.protection is None:
            await folders.mark_kept(self.files, route.guard)

    async def step(
        self, parent: int, part: bytes, principal: Principal, *, descends: bool = False
    ) -> tuple[bytes, Attr | None]:
        """Look up one S3 object key component.

        Return its file name and, if it exists, its attributes. With `descends`, only those of a
        directory need to be current.
        """
        child = self._child_on_path if descends else self.child
        attr = await child(parent, part, principal) if keys.is_part(part) else None
        if attr is None and (name := keys.name_of(part)) != part and keys.is_part(name):
            attr = await child(parent, name, principal)
            if attr is not None:
                return name, attr
        return part, attr

    async def _child_on_path(self, parent: int, name: bytes, principal: Principal) -> Attr | None:
        """Do as `child`, but do not wait for the writer of a file, which only ends the path."""
        with trio.move_on_after(SILENT_POLL_S):
            return await self.child(parent, name, principal)
        file = await stored_non_directory(self.files, parent, name)
        return file or await self.child(parent, name, principal)

    async def child(self, parent: int, name: bytes, principal: Principal = GATEWAY) -> Attr | None:
        """Look up a directory entry; return None if it does not exist."""
        if principal.caller is None and self.files.is_absent(parent, name):
            return None
        try:
            return await self.files.lookup(parent, name, caller=principal.caller)
        except FsError as error:
            if error.errno not in {errno.ENOENT, errno.ENOTDIR}:
                raise
            return None

    async def entries(self, ino: int, *, unfinished: bool = False) -> list[tuple[bytes, int, bool]]:
        """List a directory that only the gateway uses: name, inode, whether it is a directory."""
        return [
            (entry.name, entry.ino, stat.S_ISDIR(entry.kind))
            async for page in self.files.pages(ino, plain=True)
            for entry in page
            if unfinished or not entry.name.startswith(keys.UNFINISHED)
        ]

    async def enter(
        self,
        parent: int,
        name: bytes,
        principal: Principal,
        *,
        mode: int = 0o777,
        marked: bool = True,
        model: Attr | None = None,
        trail: Trail | None = None,
    ) -> Attr:
        """Look up a directory entry, creating a directory if it is missing. Raises ENOENT.

        A new directory is given to the owner of `model`, and noted in `trail`.
        """
        if (attr := await self.child(parent, name, principal)) is not None:
            return attr
        async with self._making.hold((parent, name)):  # one of several requests makes it
            for _ in range(TRIES):
                if (attr := await self.child(parent, name, principal)) is not None:
                    return attr
                with suppress_errno(errno.EEXIST):
                    if marked:
                        attr = await self._make_marked(parent, name, principal, mode, model)
                    else:
                        attr = await self._make(parent, name, principal, mode)
                    if trail is not None:
                        trail.made.add(attr.ino)
                    return attr
        raise S3Error(
            "ServiceUnavailable", f"directory {name!r} keeps being created and removed; try again"
        )

    async def _make(self, parent: int, name: bytes, principal: Principal, mode: int) -> Attr:
        return await self.files.mkdir(
            parent,
            name,
            mode,
            uid=principal.uid,
            gid=principal.gid,
            umask=UMASK,
            caller=principal.caller,
        )

    async def _make_marked(
        self, parent: int, name: bytes, principal: Principal, mode: int, model: Attr | None
    ) -> Attr:
        """Create the directory for an S3 key prefix without it appearing as a folder object.

        It is marked before it gets its name.
        """
        async with self._unfinished.name(parent, is_directory=True) as unfinished:
            attr = await self._make(parent, unfinished, principal, mode)
            if model is not None:
                attr = await self._give(attr, model, principal)
            await folders.mark_made(self.files, attr)
            caller = principal.caller if model is None else None  # `mkdir` has checked the writer
            await self.files.rename(
                parent, unfinished, parent, name, RENAME_NOREPLACE, caller=caller
            )
        return attr

    async def _give(self, attr: Attr, model: Attr, writer: Principal) -> Attr:
        """Transfer a new directory to the owner of `model`, if the writer keeps its access."""
        files = self.files
        attr = await files.setattr(attr.ino, uid=model.uid, gid=model.gid)
        if writer.caller is None:
            return attr
        if model.acl:
            await files.setxattr(attr.ino, acl.ACCESS, acl_xattr(model, acl.ACCESS))
        elif attr.acl:
            await files.removexattr(attr.ino, acl.ACCESS)
        return await files.setattr(attr.ino, mode=stat.S_IMODE(model.mode))

    async def is_vacant(self, attr: Attr) -> bool:
        """Return whether a directory is empty, after removing abandoned temporary entries."""
        if attr.size > LEFT_MAX:
            return False
        try:
            entries = await self.entries(attr.ino, unfinished=True) if attr.size else []
            return await self._unfinished.sweep(attr.ino, entries, self._clock.time_ns())
        except FsError:
            return False  # the directory was removed

    async def try_rmdir(
        self, dentry: DirEntry, principal: Principal, ino: int = 0, *, is_hidden: bool = False
    ) -> bool:
        """Remove a directory; return False if it is not empty, not `ino` or not permitted.

        A directory that mounts can see also stays if a silent one may have written into it.
        """
        try:
            await self.files.rmdir(
                *dentry, ino=ino, caller=principal.caller, if_unused=not is_hidden
            )
        except FsError:
            return False
        return True


def _is_for_owner(bucket: Bucket, route: Route) -> bool:
    """Return whether a directory that another user makes for a key goes to the bucket's owner.

    The owner could otherwise neither add nor delete objects under its prefix.
    """
    owner, writer = route.directories[0].uid, bucket.principal
    foreign = writer.uid != owner == route.guard.uid
    return foreign and (writer.caller is None or bucket.is_owner_enforced)


async def retry_on_enoent(work: Callable[[], Awaitable[_T]]) -> _T:
    """Run a bucket operation, retrying when a file or directory disappears (ENOENT).

    Between any two steps, an object may be replaced or a directory removed with its last key.
    """
    for _ in range(TRIES):
        with suppress_errno(errno.ENOENT):
            return await work()
    raise busy()


def busy() -> S3Error:
    """Return the S3 error for an object that changed during every retry."""
    return S3Error("ServiceUnavailable", "concurrent requests keep changing this object; try again")
