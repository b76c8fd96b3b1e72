"""Objects as files: finds the file of a key, chooses the place of a new one, removes an old one.

An object is the file that its key names as a path, or else a file in a hidden area (`areas`).
Either way the permissions of the innermost directory on the key's path apply to it.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import NamedTuple

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError, suppress_errno
from cfs.core.meta import access, protection
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects import folders, keys
from cfs.fs.gateway.s3.objects.areas import Areas
from cfs.fs.gateway.s3.objects.permissions import Permissions

# ruff: noqa: PLC0414 - these names are re-exported
from cfs.fs.gateway.s3.objects.routes import GATEWAY as GATEWAY
from cfs.fs.gateway.s3.objects.routes import LEFT_MAX, Routes
from cfs.fs.gateway.s3.objects.routes import TRIES as TRIES
from cfs.fs.gateway.s3.objects.routes import UMASK as UMASK
from cfs.fs.gateway.s3.objects.routes import Bucket as Bucket
from cfs.fs.gateway.s3.objects.routes import DirEntry as DirEntry
from cfs.fs.gateway.s3.objects.routes import Principal as Principal
from cfs.fs.gateway.s3.objects.routes import Route as Route
from cfs.fs.gateway.s3.objects.routes import Trail as Trail
from cfs.fs.gateway.s3.objects.routes import busy as busy
from cfs.fs.gateway.s3.objects.routes import retry_on_enoent as retry_on_enoent
from cfs.fs.gateway.s3.objects.settings import BucketConfiguration
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.net.ports import Entropy, WallClock


class Location(NamedTuple):
    """The directory entry under which an S3 object will be stored."""

    parent: int
    name: bytes
    owner: Principal
    """The owner of the new file."""
    caller: Caller | None
    """The credentials used to modify the directory that holds an S3 object's file."""
    keep: Callable[[Attr | None], Awaitable[DirEntry | None]] | None = None
    """Callback that returns the name under which the replaced object stays as a version, if any."""
    route: Route | None = None
    """The directories on the path of the S3 key that is being stored.

    None for a part or a delete marker, which is private to its owner.
    """
    occupied: bool = False
    """Whether this location may only be used to overwrite an existing S3 object's file.

    New files go elsewhere.
    """
    settings: BucketConfiguration | None = None
    """The bucket's settings at the time of storing, which may be hours after the admission."""
    discards: bool = False
    """Whether `keep` may delete a version."""
    lock: Callable[[], AbstractAsyncContextManager[None]] | None = None
    """A lock that the request must hold from the lookup of the replaced file until it is done."""


class Destination(NamedTuple):
    """Callbacks that choose where a new S3 object's file goes, and that set the file up.

    They are called again after concurrent changes.
    """

    find: Callable[[], Awaitable[Location]]
    """Callback that returns the S3 object's location, creating its parent directories."""
    near: Callable[[], Awaitable[Location]] | None = None
    """Callback that returns a new S3 object's tentative location, creating no directories.

    See `Tree.near`. None if `find` creates no visible directories.
    """
    clean_up: Callable[[], Awaitable[None]] | None = None
    """Callback that removes the newly created directories if storing the S3 object fails."""
    decide: Callable[[Location, Attr | None], Awaitable[Location]] | None = None
    """Callback that applies the bucket's settings to the location, and assigns the version id.

    It runs when the data is complete, after the lookup of the replaced file, which it receives.
    """
    permit: Callable[[Permissions, Location, Attr | None], Awaitable[Permissions]] | None = None
    """Callback that adjusts the permissions from `inheritance`; also receives the replaced file."""
    prepare: Callable[[Attr, Attr | None], Awaitable[None]] | None = None
    """Callback that adjusts a new S3 object's file before it is linked into place.

    Also receives the replaced one. The file has its permissions by then.
    """
    finish: Callable[[Attr, BucketConfiguration | None], Awaitable[None]] | None = None
    """Callback that applies Object Lock once the file is durable under its name."""
    modified_ns: int | None = None
    """The modification time of an imported object."""
    confirm: Callable[[], Awaitable[None]] | None = None
    """Callback that authorizes the request again, when the data is complete and before `find`."""


class ObjectFile(NamedTuple):
    """The file that stores an S3 object or version, with its directory entry."""

    dentry: DirEntry
    attr: Attr
    caller: Caller | None
    """The credentials used to modify the directory that holds an S3 object's file."""
    hidden: bool = False
    """Whether the S3 object's file is in a hidden gateway directory, not at its key's path."""
    older: bool = False
    """Whether the file holds a noncurrent version of an S3 object."""


class Tree(Routes):
    """Finds, places and removes the files that store S3 objects."""

    def __init__(
        self, files: Files, clock: WallClock | None = None, entropy: Entropy | None = None
    ) -> None:
        super().__init__(files, clock, entropy)
        self.areas = Areas(self)

    # --- finding

    async def find(self, bucket: Bucket, key: bytes) -> ObjectFile:
        """Find an S3 object. Raises NoSuchKey, AccessDenied."""
        file = await self.lookup(bucket, key)
        if file is None:
            text = key.decode("utf-8", "replace")
            raise S3Error("NoSuchKey", f"there is no object {text}", Key=text)
        return file

    async def lookup(self, bucket: Bucket, key: bytes) -> ObjectFile | None:
        """Find an S3 object; None when there is none. Raises AccessDenied.

        An empty directory may be an object, too (`folders`): of no bytes, its key ending with `/`.
        """
        route = await self.route(bucket, key)
        file = await self._lookup(bucket, route)
        if file is None and await self._has_changed(route.guard):  # it may have left an area
            file = await self._lookup(bucket, await self.route(bucket, key))
        return file

    async def _has_changed(self, directory: Attr) -> bool:
        with suppress_errno(errno.ENOENT):
            return (await self.files.getattr(directory.ino)).data_version != directory.data_version
        return True

    async def _lookup(self, bucket: Bucket, route: Route) -> ObjectFile | None:
        principal, guard = bucket.principal, route.guard
        if route.is_complete:
            name, attr = await self.step(guard.ino, route.parts[-1], principal)
            if attr is not None and stat.S_ISREG(attr.mode):
                return ObjectFile(DirEntry(guard.ino, name), attr, principal.caller)
        if hidden := await self._hidden(bucket, route):
            return hidden[0]
        if _is_folder(route) and not guard.size:
            with suppress_errno(errno.ENOENT):
                if not await folders.is_prefix(self.files, guard.ino):
                    return ObjectFile(route.dentries[-1], guard, principal.caller)
        return None

    async def _hidden(self, bucket: Bucket, route: Route) -> list[ObjectFile]:
        """Find the files that store an S3 key in the gateway's hidden state directories.

        Only races and renames leave more than one.
        """
        matches = []
        async for area, rest in self.areas.on(bucket, route):
            *names, last = keys.encode_hidden(rest)
            parent = await self.areas.directory(area, [keys.KEYS, *names])
            attr = None if parent is None else await self.child(parent, last, area.principal)
            if parent is not None and attr is not None and stat.S_ISREG(attr.mode):
                matches.append(
                    ObjectFile(DirEntry(parent, last), attr, area.principal.caller, hidden=True)
                )
        return matches

    # --- creating

    async def check_writable(self, bucket: Bucket, key: bytes) -> Route:
        """Check that the requester may create or delete an S3 object key's object.

        Raises AccessDenied.
        """
        route = await retry_on_enoent(partial(self.route, bucket, key))
        route.check_addition(bucket.principal.caller)
        bucket.check_guest(route, writes=True)
        return route

    async def near(self, bucket: Bucket, key: bytes) -> Location:
        """Return an S3 object's location or, if it is new, its nearest existing parent directory.

        A new object inherits from that directory.

        In the second case the name is empty. Creates nothing. Raises AccessDenied, or ENOENT after
        a concurrent removal.
        """
        principal = bucket.principal
        route = await self.check_writable(bucket, key)
        file = await self._lookup(bucket, route)
        if file is not None and stat.S_ISREG(file.attr.mode):
            return Location(*file.dentry, principal, file.caller, route=route)
        if not self.files.annexes.available and not all(map(keys.is_part, route.parts)):
            return Location(
                bucket.ino, b"", principal, None, route=route
            )  # the quota tree of `.s3`
        return Location(route.guard.ino, b"", principal, principal.caller, route=route)

    async def prepare_location(self, bucket: Bucket, key: bytes) -> Location:
        """Return the location for storing an S3 object, creating its parent directories."""
        return await retry_on_enoent(partial(self._prepare_location, bucket, key))

    async def _prepare_location(self, bucket: Bucket, key: bytes) -> Location:
        route = await self.route(bucket, key, make=True)
        file = await self._lookup(bucket, route)
        if file is None or stat.S_ISDIR(file.attr.mode):
            return await self.new_location(bucket, route)
        return Location(
            *file.dentry, bucket.principal, file.caller, route=route, occupied=file.hidden
        )

    async def new_location(self, bucket: Bucket, route: Route) -> Location:
        """Return the location for a new S3 object. The caller has checked permissions."""
        principal, parent, last = bucket.principal, route.guard.ino, route.parts[-1]
        if route.is_complete and keys.is_part(last):
            existing = await self.child(parent, last, principal)
            if existing is None or stat.S_ISREG(existing.mode):
                return Location(parent, last, principal, principal.caller, route=route)
        area, rest = await self.areas.home(bucket, route)
        *names, last = keys.encode_hidden(rest)
        parent = await self.areas.enter(area, [keys.KEYS, *names])
        return Location(parent, last, principal, area.principal.caller, route=route)

    # --- removing

    async def check_removable(self, bucket: Bucket, key: bytes, file: ObjectFile) -> Route:
        """Check that the requester may delete an S3 object or version. Raises AccessDenied."""
        route, caller = await self.route(bucket, key), bucket.principal.caller
        bucket.check_guest(route, writes=True)
        if file.hidden:
            route.check_removal(file.attr, caller)
        else:
            parent = await self.files.getattr(file.dentry.parent)
            access.may_remove(parent, file.attr, caller)
            protection.check_entries(parent.ino, parent, removes=True)
        return route

    async def remove_found(self, bucket: Bucket, key: bytes, file: ObjectFile) -> bool:
        """Delete an S3 object, provided that it is still the file that was looked up earlier.

        Return False if it was already replaced or removed.

        Directories that the gateway created for the key are removed if they become empty.
        """
        route = await self.check_removable(bucket, key, file)
        has_areas = await self.areas.exist_on(bucket, route)
        for hidden in await self._hidden(bucket, route) if has_areas else ():
            if hidden.dentry != file.dentry:  # it would take the place of the object
                with suppress_errno(errno.EPERM):
                    route.check_removal(hidden.attr, bucket.principal.caller)
                    await self._remove(hidden)
        if not await self._remove(file):
            return False
        if has_areas or not await self._stays(route):
            await self.clean_up(bucket, key, deleted=True, emptied=True)
        return True

    async def _stays(self, route: Route) -> bool:
        """Return whether the innermost directory of a key is far from being removed."""
        with suppress_errno(errno.ENOENT):
            return not route.dentries or (await self.files.getattr(route.guard.ino)).size > LEFT_MAX
        return False

    async def _remove(self, file: ObjectFile) -> bool:
        try:
            if stat.S_ISDIR(file.attr.mode):
                await self._remove_folder(file)
            else:
                await self.files.unlink(*file.dentry, ino=file.attr.ino, caller=file.caller)
        except FsError as error:
            if error.errno not in {errno.ENOENT, errno.ENOTEMPTY, errno.ESTALE, errno.EISDIR}:
                raise
            return False
        return True

    async def _remove_folder(self, folder: ObjectFile) -> None:
        """Delete a folder object. Its directory stays if a silent mount may have written there."""
        ino = folder.attr.ino
        try:
            await self.files.rmdir(*folder.dentry, ino=ino, caller=folder.caller, if_unused=True)
        except FsError as error:
            if error.errno != errno.ENOTEMPTY or (await self.files.getattr(ino)).size:
                raise
            await folders.mark_deleted(self.files, ino)

    async def clean_up(
        self, bucket: Bucket, key: bytes, *, deleted: bool = False, emptied: bool = False
    ) -> None:
        """Remove the empty directories on an S3 key's path, including the gateway's hidden ones.

        `deleted` means that the request deletes the key, so a directory that the key names is
        removed regardless of its creator. `emptied` means that a file was removed, which must not
        turn its directory into an object.
        """
        route = await self.route(bucket, key)
        async for area, rest in self.areas.on(bucket, route):
            names = keys.encode_hidden(rest)
            await self.areas.clear(area, [keys.KEYS, *names[:-1]])
            await self.areas.clear(area, [keys.NONCURRENT, *names])
        named = deleted and _is_folder(route)
        with suppress_errno(errno.ENOENT):
            for depth in range(len(route.dentries), 0, -1):
                dentry = route.dentries[depth - 1]
                attr = await self.files.lookup(*dentry)
                if attr.ino != route.directories[depth].ino:
                    return
                own_key = b"/".join([*route.parts[:depth], b""])
                if not await self._clear(bucket, own_key, dentry, attr, named=named):
                    if emptied and await self._shows_nothing(attr):
                        await folders.mark_emptied(self.files, attr)
                    return
                named, emptied = False, True

    async def _clear(
        self, bucket: Bucket, key: bytes, dentry: DirEntry, attr: Attr, *, named: bool
    ) -> bool:
        """Remove an empty directory that is not itself an S3 object.

        Return whether it was removed.
        """
        if not stat.S_ISDIR(attr.mode) or attr.size > LEFT_MAX:
            return False
        if not named and not await folders.is_disposable(self.files, attr):
            return False
        if not await self.is_vacant(attr) or await self._hidden(
            bucket, await self.route(bucket, key)
        ):
            return False
        return await self.try_rmdir(dentry, bucket.principal, attr.ino)

    async def _shows_nothing(self, directory: Attr) -> bool:
        if not stat.S_ISDIR(directory.mode) or directory.size > 1:
            return False
        return not directory.size or await self.areas.annex(directory.ino) is not None


def _is_folder(route: Route) -> bool:
    """Return whether an S3 object key ends with `/` and names an existing directory."""
    return route.is_complete and not route.parts[-1]
