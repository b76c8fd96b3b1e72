"""Noncurrent object versions and delete markers in versioned buckets.

    versions/=REST/ID     in a hidden area (`areas`): a version that was once replaced or deleted

An object is linked there before it is replaced or deleted, so it always has a name. Version ids
begin with an inverted timestamp, so the newest sorts first. Files written through a mount, and
objects stored before versioning was enabled, have the id `null`. A deletion leaves a delete marker,
an empty version flagged as such.

A version gets its id when it becomes current, not when its request begins, and the id sorts before
that of its predecessor whatever the gateways' clocks say. The order of the ids is therefore the
order in which the versions were current.

An id names one content. A file that a program has changed has a new one (`metadata.derived_id`).
So has a current file whose id belongs to another file here: a copy that a restore made of a
noncurrent version, or a second `null` version. A name here only gives a version its position.

Any number of requests may work on one key. Each removes exactly the inode that it looked up, and
retries if another request has moved or removed it. A link here is removed only when its version is
deleted, because a request that is about to replace the object relies on it. A version that becomes
current again therefore has both links. Whatever a quota may refuse is created before any removal.

While versioning is suspended, the requests that change a key take turns (`_turn`): its one `null`
version is either the object or a marker, and no single operation replaces one with the other.

A user may delete a version if that user could remove it from the key's directory. Reading another
user's version also needs read permission on the newest one, so that `chmod` protects a file's
history too. Changing or removing a file through a mount creates no version.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple

from cfs.core.api.meta import Attr, Caller, Create, LockKind
from cfs.core.errors import CfsError, FsError, NoSpace, suppress_errno
from cfs.core.meta import access
from cfs.fs.client.description import describe
from cfs.fs.client.files import Files
from cfs.fs.client.names import RENAME_NOREPLACE
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.exclusion import locked
from cfs.fs.gateway.s3.objects.metadata import (
    DERIVED_ID_CHARACTERS,
    EMPTY,
    FOREIGN_ID,
    XATTR,
    ObjectMetadata,
    decode_metadata,
    derived_id,
    is_word,
    key_digest,
    newest_first,
    origin_of,
    position_time,
    read_metadata,
    stored_metadata,
)
from cfs.fs.gateway.s3.objects.relocation import Relocation
from cfs.fs.gateway.s3.objects.settings import ENABLED, SUSPENDED, read_settings
from cfs.fs.gateway.s3.objects.tree import (
    TRIES,
    Bucket,
    Destination,
    DirEntry,
    Location,
    ObjectFile,
    Route,
    Tree,
    busy,
    retry_on_enoent,
)
from cfs.fs.gateway.s3.objects.unfinished import Unfinished
from cfs.fs.gateway.s3.objects.writing import Writer
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.net.keyed_locks import KeyedLocks
from cfs.net.ports import Entropy, WallClock

NULL = "null"

Condition = Callable[[ObjectFile], Awaitable[None]]
"""Callback that raises unless an S3 object's file may be deleted."""
_Assign = Callable[[str, Attr | None, Route | None], Awaitable[str]]
"""Callback that sets a new version's id, given the bucket's versioning and the replaced file.

It returns the versioning that applies to this version.
"""


class Version(NamedTuple):
    """A version of an S3 object."""

    key: bytes
    id: str
    attr: Attr
    metadata: ObjectMetadata
    position: str
    """A text by which the versions of a key sort, newest first; a listing continues after it."""
    latest: bool = False


class VersionEntry(NamedTuple):
    """The directory entry that stores a noncurrent S3 object version; the newest sorts first."""

    name: bytes
    ino: int
    parent: int
    caller: Caller | None
    """The credentials used to modify the directory that holds a noncurrent S3 object version."""
    surplus: bool = False
    """Whether an older entry is named `null` too, as earlier releases allowed."""

    @property
    def id(self) -> str:
        """The S3 version id that the file had when it became noncurrent."""
        text = self.name.decode()
        return NULL if text.endswith(NULL) else text

    def id_of(self, attr: Attr, metadata: ObjectMetadata) -> str:
        """Return the S3 version id that the entry's file has now."""
        return derived_id(attr) if self.surplus else metadata.id or self.id


class _Replaced(Exception):
    """Raised to retry a deletion whose object was replaced or removed concurrently."""


class _NeedsTurn(Exception):
    """Raised to start a deletion again, in its turn, if versioning is suspended."""


def is_taken(kept: Iterable[VersionEntry], ino: int, metadata: ObjectMetadata) -> bool:
    """Return whether the id of a key's current file belongs to one of its noncurrent versions."""
    claimed = metadata.id or NULL
    return any(entry.id == claimed and entry.ino != ino and not entry.surplus for entry in kept)


def position_of(attr: Attr, version: str) -> str:
    """Return the name under which a current version would be kept."""
    # A program can set an mtime in the future, which later versions would have to exceed.
    return version or newest_first(min(attr.mtime_ns, attr.ctime_ns)) + NULL


class Versions:
    """Manages the S3 object versions and delete markers of one file system."""

    def __init__(self, tree: Tree, writer: Writer, clock: WallClock, entropy: Entropy) -> None:
        self._tree = tree
        self._files: Files = tree.files
        self._writer = writer
        self.clock = clock
        self._entropy = entropy
        self._unfinished = Unfinished(tree.files, entropy)
        self._relocation = Relocation(tree)
        self._turns = KeyedLocks()

    @asynccontextmanager
    async def _turn(self, bucket: Bucket, key: bytes) -> AsyncIterator[None]:
        """Exclude the other requests for a key; only one per gateway waits at the shard."""
        async with self._turns.hold((bucket.ino, key)), locked(self._files, bucket.ino, key=key):
            yield

    def _new_id(self, time_ns: int) -> str:
        return newest_first(time_ns) + self._entropy.random_bytes(4).hex()

    async def _newest_ns(
        self, bucket: Bucket, key: bytes, current: Attr | None, route: Route | None = None
    ) -> int:
        """Return the time by which a key's newest version or delete marker sorts; 0 without one."""
        if current is None or not stat.S_ISREG(current.mode):
            kept = await self._kept(bucket, key, route)
            return position_time(kept[0].name.decode()) if kept else 0
        with suppress_errno(errno.ENOENT):
            version = stored_metadata(await self._files.find_xattr(current.ino, XATTR)).id
            return position_time(position_of(current, version))
        return 0

    async def _next_id(
        self, bucket: Bucket, key: bytes, current: Attr | None, route: Route | None = None
    ) -> str:
        """Return a new version id that sorts before those of a key's other versions."""
        newest_ns = await self._newest_ns(bucket, key, current, route)
        return self._new_id(max(self.clock.time_ns(), newest_ns + 1))

    async def _versioning(self, bucket: Bucket) -> str:
        return (await read_settings(self._files, bucket.ino)).versioning

    async def begin(
        self, bucket: Bucket, key: bytes, metadata: ObjectMetadata, *, promises_id: bool = False
    ) -> Destination:
        """Return where a new S3 object will be stored; storing it sets the id in `metadata`.

        In a versioned bucket, the destination preserves the replaced object. With `promises_id`
        the id is set at once, and storing raises ServiceUnavailable if a later version exists.
        """
        promised = ""
        if promises_id and await self._versioning(bucket) == ENABLED:
            file = await self._tree.lookup(bucket, key)
            promised = await self._next_id(bucket, key, file and file.attr)
        metadata.id = promised
        metadata.key, metadata.upload, metadata.imported = key_digest(bucket.name, key), "", False

        async def assign(versioning: str, existing: Attr | None, route: Route | None) -> str:
            if not promised:
                metadata.id = ""
                if versioning == ENABLED:
                    metadata.id = await self._next_id(bucket, key, existing, route)
                return versioning
            if await self._newest_ns(bucket, key, existing, route) >= position_time(promised):
                raise S3Error(
                    "ServiceUnavailable", "the key got a newer version meanwhile; send this again"
                )
            return ENABLED

        return self._current_destination(bucket, key, assign)

    async def begin_imported(
        self,
        bucket: Bucket,
        key: bytes,
        metadata: ObjectMetadata,
        version: str,
        modified_ns: int,
        *,
        is_current: bool,
    ) -> Destination:
        """Return where to store a version with a given id, or "" for `null`, and a given time."""
        metadata.id, metadata.key, metadata.imported = version, key_digest(bucket.name, key), True

        async def assign(versioning: str, _existing: Attr | None, _route: Route | None) -> str:
            return ENABLED if version else SUSPENDED if versioning else ""

        if is_current:
            destination = self._current_destination(bucket, key, assign)
        else:
            name = version or newest_first(modified_ns) + NULL
            destination = self._noncurrent_destination(bucket, key, name)
        return destination._replace(modified_ns=modified_ns)

    async def retire(self, bucket: Bucket, key: bytes, condition: Condition) -> None:
        """Make a key's current version, if it has one, noncurrent behind an imported marker."""
        if await self._tree.lookup(bucket, key) is not None:
            unlink = partial(self._unlink_current, bucket, key)
            await self._displace(bucket, key, condition, unlink, ENABLED)
            await self._relocation.unblock(bucket, key)

    def _noncurrent_destination(self, bucket: Bucket, key: bytes, name: str) -> Destination:
        async def find() -> Location:
            directory, caller = await self._enter(bucket, key)
            return Location(directory, name.encode(), bucket.principal, caller)

        return Destination(find)

    def _current_destination(self, bucket: Bucket, key: bytes, assign: _Assign) -> Destination:
        async def keep(versioning: str, attr: Attr | None) -> DirEntry | None:
            if attr is not None:
                return await self._place_to_keep(bucket, key, attr, versioning)
            if versioning == SUSPENDED:
                await self._remove_null(bucket, key)
            return None

        async def find() -> Location:
            if bucket.trail is not None:  # a body can take hours, and belongs at its key
                bucket.trail.found.clear()
            return await self._tree.prepare_location(bucket, key)

        async def near() -> Location:
            location = await self._tree.near(bucket, key)
            return location._replace(discards=await self._versioning(bucket) == SUSPENDED)

        async def decide(location: Location, existing: Attr | None) -> Location:
            settings = await read_settings(self._files, bucket.ino)
            versioning = await assign(settings.versioning, existing, location.route)
            return location._replace(
                keep=partial(keep, versioning) if versioning else None,
                settings=settings,
                discards=versioning == SUSPENDED,
                lock=partial(self._turn, bucket, key) if versioning == SUSPENDED else None,
            )

        return Destination(find, near, partial(self._tree.clean_up, bucket, key), decide)

    async def _keep(self, bucket: Bucket, key: bytes, attr: Attr, versioning: str) -> None:
        await self._writer.keep(attr, await self._place_to_keep(bucket, key, attr, versioning))

    async def _place_to_keep(
        self, bucket: Bucket, key: bytes, attr: Attr, versioning: str
    ) -> DirEntry | None:
        """Return the name that an S3 object needs as a version before it is replaced or deleted.

        While versioning is suspended, no `null` version is kept. Raises ENOENT.
        """
        version = await self._settle_id(bucket, key, attr)
        if versioning == SUSPENDED:
            if version:  # first, because a quota may refuse the link
                await self._keep(bucket, key, attr, ENABLED)
            await self._remove_null(bucket, key)
            return None
        if not version and any(entry.ino == attr.ino for entry in await self._kept(bucket, key)):
            return None  # already linked, under an earlier mtime
        directory, _ = await self._enter(bucket, key)
        current = await self._tree.lookup(bucket, key)
        if current is None or current.attr.ino != attr.ino:  # the directory may be another user's
            raise FsError(errno.ENOENT, "the object was replaced during the request")
        return DirEntry(directory, position_of(attr, version).encode())

    async def _settle_id(self, bucket: Bucket, key: bytes, attr: Attr) -> str:
        """Return the id stored with a current file, after replacing one that another file has.

        The stored id counts even if it is outdated: it briefly is while an object is being stored.
        """
        if not stat.S_ISREG(attr.mode):
            return ""
        stored = stored_metadata(await self._files.find_xattr(attr.ino, XATTR))
        if await self._is_taken(bucket, key, attr, stored):
            stored.id = derived_id(attr)
            await self._files.setxattr(attr.ino, XATTR, stored.encoded())
        return stored.id

    async def _is_taken(
        self, bucket: Bucket, key: bytes, attr: Attr, metadata: ObjectMetadata
    ) -> bool:
        if metadata.id:
            return await self._has(bucket, key, metadata.id, besides=attr.ino)
        return is_taken(await self._kept(bucket, key), attr.ino, metadata)

    async def _has(self, bucket: Bucket, key: bytes, version: str, besides: int = 0) -> bool:
        """Return whether a noncurrent version has a name, without listing the key's versions."""
        areas = self._tree.areas
        async for area, rest in areas.on(bucket, await self._tree.route(bucket, key)):
            names = [keys.NONCURRENT, *keys.encode_hidden(rest), version.encode()]
            if (attr := await areas.find(area, names)) is not None and attr.ino != besides:
                return True
        return False

    async def metadata(self, bucket: Bucket, key: bytes, file: ObjectFile) -> ObjectMetadata:
        """Read the metadata of an object or version, with the id that the key's listing shows."""
        metadata = await read_metadata(self._files, file.attr)
        if (
            metadata.id
            and not file.older
            and await self._is_taken(bucket, key, file.attr, metadata)
        ):
            metadata.id = derived_id(file.attr)
        return metadata

    async def _enter(
        self, bucket: Bucket, key: bytes, *, outside: bool = False
    ) -> tuple[int, Caller | None]:
        """Return the directory for an S3 key's noncurrent versions, and credentials to write it."""

        async def enter() -> tuple[int, Caller | None]:
            areas = self._tree.areas
            route = await self._tree.route(bucket, key)
            area, rest = await areas.home(bucket, route, outside=outside)
            names = [keys.NONCURRENT, *keys.encode_hidden(rest)]
            return await areas.enter(area, names), area.principal.caller

        return await retry_on_enoent(enter)

    # --- finding

    async def find(self, bucket: Bucket, key: bytes, version: str) -> ObjectFile:
        """Find a version of an S3 object to read it. Raises NoSuchVersion, AccessDenied."""
        file = await self.locate(bucket, key, version)
        caller = bucket.principal.caller
        if file.older and caller is not None and caller.uid != file.attr.uid:
            access.check(await self.newest_file(bucket, key) or file.attr, caller, access.READ)
        return file

    async def locate(self, bucket: Bucket, key: bytes, version: str) -> ObjectFile:
        """Find an S3 object version without checking read permission. Raises NoSuchVersion."""
        file = await self._lookup(bucket, key, version)
        if file is None:
            raise S3Error("NoSuchVersion", f"there is no version {version} of this object")
        return file

    async def newest_file(self, bucket: Bucket, key: bytes) -> Attr | None:
        """Return the newest version of an S3 key that is not a delete marker."""
        if (current := await self._tree.lookup(bucket, key)) is not None:
            return current.attr
        for entry in await self._kept(bucket, key):
            with suppress_errno(errno.ENOENT):
                if not await self._is_marker(entry.ino):
                    return await self._files.getattr(entry.ino)
        return None

    async def _lookup(self, bucket: Bucket, key: bytes, version: str) -> ObjectFile | None:
        """Look up an S3 object version by its id.

        The current version is checked first, so that one becoming noncurrent is not missed. If two
        files claim the id, it is the noncurrent one's.
        """
        if FOREIGN_ID.fullmatch(version):
            version = await self._own_id(bucket, key, version)
        current = await self._current(bucket, key, version)
        if current is not None and version != NULL and not await self._has(bucket, key, version):
            return current
        older = await self._older(bucket, key, version)
        return (
            current if older is None or (current and current.attr.ino == older.attr.ino) else older
        )

    async def _own_id(self, bucket: Bucket, key: bytes, foreign: str) -> str:
        """Return the id of the version that was imported with another, or else that one."""
        ids = []
        with suppress_errno(errno.ENOENT):
            if (file := await self._tree.lookup(bucket, key)) is not None:
                ids.append((await read_metadata(self._files, file.attr)).id)
        ids += [entry.id for entry in await self._kept(bucket, key)]
        origin = origin_of(foreign)
        return next((version for version in ids if origin_of(version) == origin), foreign)

    async def _current(self, bucket: Bucket, key: bytes, version: str) -> ObjectFile | None:
        file = await self._tree.lookup(bucket, key)
        with suppress_errno(errno.ENOENT):
            if file is not None:
                claimed = (await read_metadata(self._files, file.attr)).id or NULL
                return file if version in {claimed, derived_id(file.attr)} else None
        return None

    async def _older(self, bucket: Bucket, key: bytes, version: str) -> ObjectFile | None:
        kept = await self._kept(bucket, key)
        named = [entry for entry in kept if entry.id == version]
        renamed = kept if len(version) == DERIVED_ID_CHARACTERS else []
        for entries in (named, renamed):
            for found in await self.described(key, entries):
                if version in {found.id, derived_id(found.attr)}:
                    entry = next(entry for entry in entries if entry.ino == found.attr.ino)
                    dentry = DirEntry(entry.parent, entry.name)
                    return ObjectFile(dentry, found.attr, entry.caller, hidden=True, older=True)
        return None

    async def _kept(
        self, bucket: Bucket, key: bytes, route: Route | None = None
    ) -> list[VersionEntry]:
        """List the hidden directory entries of an S3 key's versions, newest first."""
        tree, entries = self._tree, []
        async for area, rest in tree.areas.on(bucket, route or await tree.route(bucket, key)):
            directory = await tree.areas.directory(
                area, [keys.NONCURRENT, *keys.encode_hidden(rest)]
            )
            if directory is None:
                continue
            with suppress_errno(errno.ENOENT):  # the directory is removed with its last version
                entries += [
                    VersionEntry(name, ino, directory, area.principal.caller)
                    for name, ino, is_directory in await tree.entries(directory)
                    if not is_directory and is_word(name.decode("latin-1"))
                ]
        entries.sort(key=lambda entry: entry.name)
        nulls = [entry.ino for entry in entries if entry.id == NULL]
        return [
            entry._replace(surplus=True) if entry.id == NULL and entry.ino != nulls[-1] else entry
            for entry in entries
        ]

    async def newest(self, bucket: Bucket, key: bytes) -> ObjectMetadata | None:
        """Return the metadata of an S3 key's newest noncurrent version or delete marker, if any."""
        kept = await self._kept(bucket, key)
        if not kept:
            return None
        return await read_metadata(self._files, await self._files.getattr(kept[0].ino))

    async def of(self, bucket: Bucket, key: bytes, exclude: int = 0) -> list[Version]:
        """Return an S3 key's preserved versions, newest first, except the inode `exclude`."""
        return await self.described(key, await self.names(bucket, key, exclude))

    async def names(self, bucket: Bucket, key: bytes, exclude: int = 0) -> list[VersionEntry]:
        """List the directory entries of an S3 key's noncurrent versions, newest first.

        `exclude` is the inode of the current object.
        """
        kept = await self._kept(bucket, key)
        return list({entry.name: entry for entry in kept if entry.ino != exclude}.values())

    async def described(self, key: bytes, kept: list[VersionEntry]) -> list[Version]:
        """Load the attributes and metadata of versions, omitting any deleted meanwhile."""
        by_inode = await describe(self._files, [entry.ino for entry in kept], XATTR)
        return [
            Version(key, entry.id_of(attr, metadata), attr, metadata, entry.name.decode())
            for entry in kept
            if entry.ino in by_inode
            for attr, metadata in [
                (by_inode[entry.ino].attr, decode_metadata(*by_inode[entry.ino]))
            ]
        ]

    # --- removing

    async def remove(self, bucket: Bucket, key: bytes, condition: Condition | None = None) -> str:
        """Delete an object; in a versioned bucket, return the id of the new delete marker."""
        with suppress(_NeedsTurn):
            return await self._remove(bucket, key, condition, has_turn=False)
        async with self._turn(bucket, key):
            return await self._remove(bucket, key, condition, has_turn=True)

    async def _remove(
        self, bucket: Bucket, key: bytes, condition: Condition | None, *, has_turn: bool
    ) -> str:
        began_ns = self.clock.time_ns()  # before that of a version which finds the key vacant
        marker = ""

        async def unlink(file: ObjectFile, versioning: str) -> bool:
            nonlocal marker
            if not versioning or not await self._needs_marker_first(bucket, file, versioning):
                return await self._unlink_current(bucket, key, file, versioning)
            with suppress(_Replaced):
                marker = await self._mark(bucket, key, versioning, began_ns, file)
            return bool(marker)

        deleted, versioning = await self._displace(
            bucket, key, condition, unlink, has_turn=has_turn
        )
        if versioning and not marker:
            try:
                marker = await self._mark(bucket, key, versioning, began_ns)
            except (FsError, NoSpace):  # such as a quota that was set a moment ago
                if deleted is not None:
                    with suppress(CfsError):
                        await self._restore(bucket, key)
                raise
        if versioning:
            await self._hide_restored(bucket, key)
        if deleted is not None:
            await self._relocation.unblock(bucket, key)
        return marker

    async def _needs_marker_first(self, bucket: Bucket, file: ObjectFile, versioning: str) -> bool:
        """Return whether a deletion could not be undone, or a quota may refuse its marker."""
        if versioning == SUSPENDED or stat.S_ISDIR(file.attr.mode):
            return True
        parent, owner = await self._files.getattr(file.dentry.parent), bucket.principal
        new = Create(parent=parent.ino, name=b"", mode=0, uid=owner.uid, gid=owner.gid)
        return await self._files.whole_files.has_quota(parent, new)

    async def _mark(
        self,
        bucket: Bucket,
        key: bytes,
        versioning: str,
        time_ns: int,
        current: ObjectFile | None = None,
    ) -> str:
        """Store a delete marker; return its id. Raises _Replaced.

        `current` and a `null` version go only when the marker exists under a temporary name.
        """
        time_ns = max(time_ns, await self._newest_ns(bucket, key, None) + 1)
        if current is not None:
            await self._settle_id(bucket, key, current.attr)
            time_ns = max(time_ns, await self._newest_ns(bucket, key, current.attr) + 1)
        version = self._new_id(time_ns) if versioning == ENABLED else ""
        name = version or newest_first(time_ns) + NULL

        async def make_way(_existing: Attr | None) -> None:
            nonlocal current
            if current is not None:
                with suppress_errno(errno.ENOENT):
                    if await self._unlink_current(bucket, key, current, versioning):
                        current = None
            if current is not None:
                raise _Replaced
            if versioning == SUSPENDED:
                await self._remove_null(bucket, key)  # a key has at most one `null` version

        async def find() -> Location:
            is_folder = current is not None and stat.S_ISDIR(current.attr.mode)
            directory, caller = await self._enter(bucket, key, outside=is_folder)
            location = Location(directory, name.encode(), bucket.principal, caller)
            if current is None and versioning == ENABLED:
                return location
            return location._replace(keep=make_way, discards=True)

        destination = Destination(find, clean_up=partial(self._tree.clean_up, bucket, key))
        marker = ObjectMetadata(id=version, deleted=True, etag=EMPTY)
        await self._writer.put_bytes(destination, b"", marker, {})
        return version or NULL

    async def _displace(
        self,
        bucket: Bucket,
        key: bytes,
        condition: Condition | None,
        unlink: Callable[[ObjectFile, str], Awaitable[bool]],
        forced: str = "",
        *,
        has_turn: bool = False,
    ) -> tuple[ObjectFile | None, str]:
        """Check the current object and pass it to `unlink`, until that finds it still in place.

        Also returns the versioning that applied: `forced`, or else the bucket's. Raises _NeedsTurn.
        """
        for _ in range(TRIES):
            file = await self._tree.lookup(bucket, key)
            versioning = forced or await self._versioning(bucket)  # not older than the file
            if versioning and not forced:
                await self._tree.check_writable(bucket, key)
            if versioning == SUSPENDED and not has_turn:
                raise _NeedsTurn
            if file is None:
                await self._tree.clean_up(bucket, key, deleted=True)  # see `leftovers`
                return None, versioning
            with suppress_errno(errno.ENOENT):
                if condition is not None or versioning:  # the removal itself checks again
                    await self._tree.check_removable(bucket, key, file)
                if condition is not None:
                    await condition(file)
                removed = await unlink(file, versioning)
                if removed or not (versioning or condition or file.hidden):  # or it was replaced
                    return file, versioning
        raise busy()

    async def _unlink_current(
        self, bucket: Bucket, key: bytes, file: ObjectFile, versioning: str
    ) -> bool:
        """Unlink an object, keeping it in a versioned bucket; False if it was replaced."""
        if versioning and stat.S_ISREG(file.attr.mode):
            await self._keep(bucket, key, file.attr, versioning)
        return await self._tree.remove_found(bucket, key, file)

    async def _hide_restored(self, bucket: Bucket, key: bytes) -> None:
        """Hide a version that another request restored before it could see a new delete marker.

        A request that restores one later finds the marker (`_confirm`).
        """
        if (file := await self._tree.lookup(bucket, key)) is None:
            return
        kept = await self._kept(bucket, key)
        with suppress_errno(errno.ENOENT):
            is_older = any(entry.ino == file.attr.ino for entry in kept[1:])
            if is_older and await self._is_marker(kept[0].ino):
                await self._hide(bucket, key, file.attr.ino)

    async def _hide(self, bucket: Bucket, key: bytes, ino: int) -> None:
        """Hide an S3 object version that became current while a delete marker was being written."""
        file = await self._tree.lookup(bucket, key)
        if file is not None and file.attr.ino == ino and stat.S_ISREG(file.attr.mode):
            with suppress_errno(errno.ENOENT):
                await self._unlink_current(bucket, key, file, ENABLED)

    async def remove_version(
        self, bucket: Bucket, key: bytes, version: str, condition: Condition | None = None
    ) -> bool:
        """Delete an S3 object version permanently; return whether it was a delete marker.

        The newest remaining version becomes current.
        """
        await self._tree.check_writable(bucket, key)
        marker = False
        async with AsyncExitStack() as held:
            if await self._versioning(bucket) == SUSPENDED:
                await held.enter_async_context(self._turn(bucket, key))
            with suppress_errno(errno.ENOENT):
                if (file := await self._lookup(bucket, key, version)) is not None:
                    await self._hold_off_expiry(held, bucket, key, file)
                    await self._prepare_removal(bucket, key, file, condition)
                    marker = (await read_metadata(self._files, file.attr)).deleted
                    await self._promote_previous(bucket, key, file)
                    if marker:
                        await self._uncover_previous(bucket, key, file)
                    await self._unlink_all(bucket, key, file.attr.ino)
            await retry_on_enoent(lambda: self._restore(bucket, key))
        await self._tree.clean_up(bucket, key)  # see `leftovers`
        await self._relocation.unblock(bucket, key)
        return marker

    async def expire(self, bucket: Bucket, key: bytes, version: str, condition: Condition) -> None:
        """Delete a noncurrent version; no other version is deleted from `condition` until then.

        Raises EAGAIN if one is being deleted.
        """
        await self._tree.check_writable(bucket, key)
        with suppress_errno(errno.ENOENT):
            if (file := await self._older(bucket, key, version)) is not None:
                async with locked(self._files, file.dentry.parent, wait=False):
                    await self._prepare_removal(bucket, key, file, condition)
                    # A current name stays: gateways of earlier releases take no lock.
                    for entry in await self._kept(bucket, key):
                        if entry.ino == file.attr.ino:
                            await self._unlink(entry)
        await self._tree.clean_up(bucket, key)

    async def _hold_off_expiry(
        self, held: AsyncExitStack, bucket: Bucket, key: bytes, file: ObjectFile
    ) -> None:
        """Keep a key's other versions from expiring while `file`, which ages them, is deleted."""
        others = await self.names(bucket, key, file.attr.ino)
        for directory in sorted({entry.parent for entry in others}):
            with suppress_errno(errno.ENOENT):
                await held.enter_async_context(locked(self._files, directory, LockKind.READ))

    async def _prepare_removal(
        self, bucket: Bucket, key: bytes, file: ObjectFile, condition: Condition | None
    ) -> None:
        """Check that a version may be deleted, and keep the current one from inheriting its id."""
        await self._tree.check_removable(bucket, key, file)
        if condition is not None:
            await condition(file)
        await self._check_unlocked(file.attr.ino)
        if file.older and (current := await self._tree.lookup(bucket, key)):
            with suppress_errno(errno.ENOENT):
                await self._settle_id(bucket, key, current.attr)

    async def _check_unlocked(self, ino: int) -> None:
        """Refuse to remove any link of a locked version; the shard protects only the last link."""
        if self._files.retention.is_locked(await self._files.getattr(ino)):
            raise FsError(errno.EPERM, "the version is protected by Object Lock", protected=True)

    async def _promote_previous(self, bucket: Bucket, key: bytes, file: ObjectFile) -> None:
        """Atomically replace a current version with its predecessor, so the key never vanishes.

        A concurrent request that moves either version wins; `_restore` handles the remaining cases.
        """
        if file.older or stat.S_ISDIR(file.attr.mode):
            return
        older = [entry for entry in await self._kept(bucket, key) if entry.ino != file.attr.ino]
        with suppress_errno(errno.ENOENT, errno.ESTALE):
            if not older or await self._is_marker(older[0].ino):
                return
            parent, name = file.dentry
            # unchecked: the requester may delete the object, and the predecessor may be another
            # user's
            async with self._unfinished.name(parent) as unfinished:
                await self._files.link(older[0].ino, parent, unfinished)
                await self._files.rename(parent, unfinished, parent, name, replaces=file.attr.ino)
            await self._confirm(bucket, key, older[0])

    async def _uncover_previous(self, bucket: Bucket, key: bytes, marker: ObjectFile) -> None:
        """Replace a current delete marker with its predecessor, whose link a quota may refuse.

        A concurrent request that changes the key wins; `_restore` handles the remaining cases.
        """
        kept = await self._kept(bucket, key)
        older = [entry for entry in kept if entry.ino != marker.attr.ino]
        if not older or kept[0].ino != marker.attr.ino or await self._tree.lookup(bucket, key):
            return
        with suppress_errno(errno.ENOENT, errno.EEXIST):
            if await self._is_marker(older[0].ino):
                return
            parent, name, *_ = await self._tree.prepare_location(bucket, key)
            async with self._unfinished.name(parent) as unfinished:
                await self._files.link(older[0].ino, parent, unfinished)
                await self._unlink_all(bucket, key, marker.attr.ino)
                await self._files.rename(parent, unfinished, parent, name, RENAME_NOREPLACE)
            await self._confirm(bucket, key, older[0])

    async def _unlink_all(self, bucket: Bucket, key: bytes, ino: int) -> None:
        """Remove all hard links to an S3 object version's file, even those added concurrently."""
        for _ in range(TRIES):
            names = [entry for entry in await self._kept(bucket, key) if entry.ino == ino]
            file = await self._tree.lookup(bucket, key)
            if file is not None and file.attr.ino == ino:
                await self._tree.remove_found(bucket, key, file)
            elif not names:
                return
            for entry in names:
                await self._unlink(entry)
        raise busy()

    async def _unlink(self, kept: VersionEntry) -> None:
        with suppress_errno(errno.ENOENT):
            await self._files.unlink(kept.parent, kept.name, caller=kept.caller)

    async def _restore(self, bucket: Bucket, key: bytes) -> None:
        """Make an S3 key's newest noncurrent version current if the key has no current object.

        Nothing happens if that version is a delete marker.

        Raises ENOENT if that version was deleted meanwhile.
        """
        kept = await self._kept(bucket, key)
        if not kept or await self._tree.lookup(bucket, key) or await self._is_marker(kept[0].ino):
            return
        location = await self._tree.prepare_location(bucket, key)
        with suppress_errno(errno.EEXIST):
            await self._files.link(kept[0].ino, location.parent, location.name)
            await self._confirm(bucket, key, kept[0])

    async def _confirm(self, bucket: Bucket, key: bytes, restored: VersionEntry) -> None:
        """Undo the promotion of an S3 object version to current if it raced with a deletion.

        Raises ENOENT.
        """
        kept = await self._kept(bucket, key)
        # a link can also revive a file from the trash
        if restored[:2] not in [entry[:2] for entry in kept]:
            await self._unlink_all(bucket, key, restored.ino)
            raise FsError(errno.ENOENT)
        if kept[0].name < restored.name and await self._is_marker(kept[0].ino):
            await self._hide(bucket, key, restored.ino)

    async def _is_marker(self, ino: int) -> bool:
        return (await read_metadata(self._files, await self._files.getattr(ino))).deleted

    async def _remove_null(self, bucket: Bucket, key: bytes) -> None:
        route = await self._tree.route(bucket, key)
        for entry in await self._kept(bucket, key):
            if entry.id == NULL:
                with suppress_errno(errno.ENOENT):
                    route.check_removal(
                        await self._files.getattr(entry.ino), bucket.principal.caller
                    )
                    await self._check_unlocked(entry.ino)
                    await self._unlink(entry)
