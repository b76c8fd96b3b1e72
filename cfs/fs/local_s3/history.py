"""Lists and restores a user's earlier files: versions, snapshots and the trash.

The gateway must admit the user to list, read and write the same paths today, so the limits of the
key and every Deny apply. Snapshots and the trash also need the user's own file permissions, then
and now: what a policy or an ACL grants today does not open the past.

A version or a file of a snapshot is stored like an upload, so it never destroys a version or
evades Object Lock. The trash, which a mount shows only to root, shows a user's own files.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import islice
from typing import NamedTuple
from urllib.parse import quote

import msgspec
import trio

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError, NotFound, Refused, suppress_errno
from cfs.core.meta import access, acl
from cfs.core.meta.entries import SNAPSHOTS
from cfs.fs.client.files import Files
from cfs.fs.client.inodes.xattr_names import acl_xattr
from cfs.fs.client.numbers import live_ino
from cfs.fs.client.trash import NAME as TRASH_NAME
from cfs.fs.gateway.s3.auth import evaluation, grants
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.auth.condition_keys import value_of
from cfs.fs.gateway.s3.auth.evaluation import AccessRequest
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.buckets import principal_of
from cfs.fs.gateway.s3.objects.listing import ListQuery
from cfs.fs.gateway.s3.objects.metadata import XATTR, ObjectMetadata, decode_metadata
from cfs.fs.gateway.s3.objects.tree import Bucket, ObjectFile, Route
from cfs.fs.gateway.s3.objects.walk import LIST
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request, key_of
from cfs.fs.local_s3.gateway import address_of, request_for
from cfs.fs.local_s3.objects import ObjectEntry, ObjectPage, Objects, Progress, for_each, listing
from cfs.fs.trash.calls import Place
from cfs.fs.trash.client_calls import ClientCalls
from cfs.fs.trash.entries import DeletedEntry, oldest_first, scan
from cfs.fs.trash.search import Search
from cfs.fs.trash.undelete import ONLY_BY_NAME, Authorized, undelete_authorized

TRASH_ENTRIES_MAX = 100_000
"""The most entries of the trash that a request reads, since it holds them in memory."""
DEPTH_MAX = 1024
"""The most names in the path of a deleted file that a request considers."""
OpenFiles = Callable[[], AbstractAsyncContextManager[Files]]
"""Opens an administrator's client that no gateway uses."""


class _Shown(NamedTuple):
    """A page of the trash that a user may see."""

    page: ObjectPage
    entries: dict[str, DeletedEntry]
    """The trash entry behind each path of the page."""


class History:
    """The earlier files of one bucket, as one user sees them."""

    def __init__(self, objects: Objects, open_files: OpenFiles) -> None:
        self._local = objects.local
        self._requester = objects.requester
        self._bucket = objects.bucket
        self._files = objects.local.files
        self._objects = objects.local.gateway.objects
        self._open_files = open_files

    # --- versions

    async def restore_version(self, path: str, version: str) -> None:
        """Store a copy of a version as the current one."""
        source = f"{address_of(self._bucket, path)}?versionId={quote(key_of(version), safe='')}"
        request, bucket = await self._admit("PUT", path, {"x-amz-copy-source": source})
        file, metadata, found = await self._objects.source(request)
        former = (await self._objects.tree.route(found.bucket, request.key)).directories
        await self._store(request, bucket, found.bucket, file, metadata, former=former)

    # --- snapshots

    async def snapshots(self, prefix: str) -> list[str]:
        """Return the names of the snapshots that include a folder, newest first."""
        _, route = await self._admit_listing(prefix)
        names: dict[bytes, int] = {}
        for directory in route.directories:
            async for page in self._files.pages(await self._snapshots_of(directory)):
                names |= {entry.name: entry.cookie for entry in page}
        return [os.fsdecode(name) for name in sorted(names, key=names.__getitem__, reverse=True)]

    async def snapshot_page(
        self, name: str, prefix: str, after: str, limit: int, *, flat: bool = False
    ) -> ObjectPage:
        """List a snapshot as `Objects.page` lists the bucket."""
        bucket, route = await self._admit_listing(prefix, flat=flat)
        past, depth = await self._in_snapshot(name, bucket, route)
        base = b"".join(part + b"/" for part in route.parts[:depth])
        query = ListQuery(
            prefix=key_of(prefix).removeprefix(base),
            delimiter=b"" if flat else b"/",
            after=key_of(after).removeprefix(base),
            limit=limit,
            continued=bool(after),
        )
        page = await self._local.gateway.lister.page(past, query)
        entries = [ObjectEntry(path=_text(base + key), type="directory") for key in page.common]
        entries += [
            _file(_text(base + entry.key), entry.size, entry.attr.mtime_ns)
            for entry in page.entries
        ]
        entries.sort(key=lambda entry: entry.path)
        return ObjectPage(entries=entries, next=_text(page.last and base + page.last))

    async def restore_from_snapshot(self, name: str, path: str) -> None:
        """Store a file of a snapshot at its path."""
        request, admitted = await self._admit("GET", path)
        _require_versions(request)
        reader, route = await self._own(request, admitted, path)
        past, depth = await self._in_snapshot(name, reader, route)
        file = await self._objects.tree.find(past, route.rest(depth))
        access.check(file.attr, past.principal.caller, access.READ)
        # The stored metadata names the inode by its live number.
        ino = live_ino(file.attr.ino, self._files.client.router.site())
        value = await self._files.find_xattr(file.attr.ino, XATTR)
        metadata = decode_metadata(msgspec.structs.replace(file.attr, ino=ino), value)
        inner = (await self._objects.tree.route(past, route.rest(depth))).directories
        former = [*route.directories[:depth], *inner]
        await self._store(*await self._admit("PUT", path), past, file, metadata, former=former)

    async def _snapshots_of(self, directory: Attr) -> int:
        return (await self._files.lookup(directory.ino, SNAPSHOTS)).ino

    async def _in_snapshot(self, name: str, bucket: Bucket, route: Route) -> tuple[Bucket, int]:
        """Return the outermost directory of a route that a snapshot includes, and its depth."""
        if keys.is_part(entry := key_of(name)) and name != TRASH_NAME.decode():
            for depth, directory in enumerate(route.directories):
                with suppress_errno(errno.ENOENT):
                    attr = await self._files.lookup(await self._snapshots_of(directory), entry)
                    return Bucket(bucket.name, attr.ino, bucket.principal), depth
        raise NotFound(f"no snapshot {name} includes this folder; see the list of its snapshots")

    async def _store(
        self,
        request: S3Request,
        bucket: Admitted,
        source: Bucket,
        file: ObjectFile,
        metadata: ObjectMetadata,
        *,
        former: Sequence[Attr],
    ) -> None:
        """Store a copy of a file that lay below the directories `former`.

        Unless it replaces a file, it gets its former permissions.
        """
        destination = await self._objects.destination(request, bucket, metadata)
        old = file.attr

        async def prepare(attr: Attr, replaced: Attr | None) -> None:
            if replaced is None and stat.S_ISREG(old.mode):
                caller = principal_of(request.user).caller
                route = await self._objects.tree.route(bucket, request.key)
                is_closed = _was_closed(former, route.directories)
                await _copy_permissions(self._files, old, attr.ino, caller, is_closed=is_closed)

        destination = destination._replace(prepare=prepare)
        await self._objects.copy_file(source, request, file, metadata, destination)

    # --- the trash

    async def trash_page(self, prefix: str, after: str, limit: int) -> ObjectPage:
        """List the deleted files whose paths start with a prefix, in all folders."""
        async with self._open_files() as files:
            return (await self._deleted(files, prefix, after, limit)).page

    async def undelete(self, path: str) -> None:
        """Move a file out of the trash, with its deleted folders. Nothing is overwritten."""
        async with self._open_files() as files:
            shown = await self._deleted(files, path, "", 1)
            if shown.page.partial:  # it may lack the newest version, which may be another user's
                shown = await self._deleted(files, path, "", 1, exact=True)
            if shown.page.partial:
                raise Refused(f"the trash is too large to restore {path} here; use cfs undelete")
            if [entry.path for entry in shown.page.entries] != [path]:
                raise NotFound(f"{path} is not in the trash, or is not yours; see its listing")
            await self._undelete(files, shown, path)

    async def undelete_page(self, prefix: str, after: str, limit: int) -> Progress:
        """Undelete the files of a page of `trash_page`."""
        async with self._open_files() as files:
            shown = await self._deleted(files, prefix, after, limit)
            if shown.page.partial:
                raise Refused("the trash is too large to restore a folder here; use cfs undelete")
            return await for_each(shown.page, partial(self._undelete, files, shown), at_once=1)

    async def _undelete(self, files: Files, shown: _Shown, path: str) -> None:
        request, admitted = await self._admit("PUT", path)
        _require_versions(request)
        bucket, route = await self._own(request, admitted, path)
        route.check_addition(bucket.principal.caller)
        entry, missing = shown.entries[path], len(route.parts) - len(route.directories)
        await _check_deleted_folders(files, entry.parent, missing, bucket.principal.caller)
        names = tuple(filter(None, self._place(files, "").inside.split("/")))
        directories = {names: bucket.ino}
        for dentry, directory in zip(route.dentries, route.directories[1:], strict=True):
            names += (os.fsdecode(dentry.name),)
            directories[names] = directory.ino
        restore = partial(
            undelete_authorized,
            self._place(files, path),
            Authorized(entry.ino, directories),
            entries_max=TRASH_ENTRIES_MAX,
        )
        outcome = await trio.to_thread.run_sync(restore)
        outcome.check()
        if outcome.left:
            raise Refused(f"{path} exists; move it away or delete it first")

    async def _deleted(
        self, files: Files, prefix: str, after: str, limit: int, *, exact: bool = False
    ) -> _Shown:
        """List the trash. With `exact`, the prefix is a whole path, and only that is searched."""
        bucket, _ = await self._admit_listing(prefix, flat=True)
        folder = prefix if exact else prefix.rpartition("/")[0]
        top = self._place(files, "").inside.rstrip("/") + "/"
        if folder and not all(map(keys.is_part, key_of(folder).split(b"/"))):
            return _Shown(ObjectPage(entries=[], next=""), {})
        read = await trio.to_thread.run_sync(
            partial(_read_trash, self._place(files, folder), exact=exact)
        )
        newest = {
            _text(keys.part_of(os.fsencode(entry.path.removeprefix(top)))): entry
            for entry in oldest_first(read)
            if entry.path.startswith(top)
        }
        visible = _Visibility(files, bucket)
        entries: list[ObjectEntry] = []
        for path, entry in sorted(newest.items()):
            if path.startswith(prefix) and path > after and await visible.shows(entry):
                entries.append(_file(path, entry.size, entry.removed_ns))
            if len(entries) > limit:
                break
        following = entries[limit - 1].path if len(entries) > limit else ""
        is_partial = len(read) == TRASH_ENTRIES_MAX or visible.is_partial
        page = ObjectPage(entries=entries[:limit], next=following, partial=is_partial)
        return _Shown(page, {entry.path: newest[entry.path] for entry in page.entries})

    def _place(self, files: Files, path: str) -> Place:
        namespace = self._local.access.namespace(self._requester.key)
        mapped = next((b.path for b in namespace.buckets if b.name == self._bucket), "")
        inside = f"{(mapped or '/' + self._bucket).rstrip('/')}/{os.fsdecode(_name(path))}"
        return Place(ClientCalls(files, namespace.root), inside.rstrip("/") or "/")

    # --- authorization

    async def _admit(
        self, method: str, path: str, headers: dict[str, str] | None = None
    ) -> tuple[S3Request, Admitted]:
        request = request_for(self._requester, method, self._bucket, path, headers=headers)
        return await self._local.admit(self._requester, request)

    async def _admit_listing(self, prefix: str, *, flat: bool = False) -> tuple[Bucket, Route]:
        query = listing(prefix, 1, flat=flat)
        request = request_for(self._requester, "GET", self._bucket, query=query)
        admitted = await self._local.admit(self._requester, request)
        bucket, route = await self._own(
            *admitted, prefix.rpartition("/")[0] + "/" * ("/" in prefix)
        )
        if route.is_complete and not _permits(route.guard, bucket.principal.caller, LIST):
            raise _not_own()
        return bucket, route

    async def _own(self, request: S3Request, bucket: Bucket, path: str) -> tuple[Bucket, Route]:
        """Follow a path with the user's own credentials, whichever the gateway would lend."""
        own = Bucket(bucket.name, bucket.ino, principal_of(request.user))
        with suppress_errno(errno.EACCES):
            return own, await self._objects.tree.route(own, key_of(path) or b"\0")
        raise _not_own()


class _Visibility:
    """Decides which entries of the trash a user sees in a bucket."""

    def __init__(self, files: Files, bucket: Bucket) -> None:
        self._files = files
        self._caller = bucket.principal.caller
        self._listable = {bucket.ino: True}
        self.is_partial = False
        """Whether one of the user's files was left out because it lies too deep."""

    async def shows(self, entry: DeletedEntry) -> bool:
        """Return whether it is the user's file, in folders of the bucket that the user may list."""
        name = entry.path.rpartition("/")[2]
        is_hidden = name.startswith(ONLY_BY_NAME) or keys.is_reserved(os.fsencode(name))
        if is_hidden or not stat.S_ISREG(entry.mode):
            return False
        with suppress_errno(errno.ENOENT):  # it was purged meanwhile
            owner = (await self._files.getattr(entry.file)).uid
            is_own = self._caller is None or self._caller.uid == owner
            if is_own and entry.path.count("/") > DEPTH_MAX:
                self.is_partial = True
                return False
            return is_own and await self._may_list(entry.parent)
        return False

    async def _may_list(self, ino: int) -> bool:
        chain: list[int] = []
        while ino not in self._listable and ino not in chain and len(chain) < DEPTH_MAX:
            chain.append(ino)
            attr = await self._files.getattr(ino)
            if not attr.parent or not _permits(attr, self._caller, LIST):
                break
            ino = attr.parent
        listable = self._listable.get(ino, False)
        self._listable |= dict.fromkeys(chain, listable)
        return listable


async def _check_deleted_folders(files: Files, ino: int, count: int, caller: Caller | None) -> None:
    """Refuse to recreate folders, from `ino` upwards, to which the user could not add an entry."""
    for _ in range(count):
        attr = await files.getattr(ino)
        if caller and caller.uid != attr.uid and not _permits(attr, caller, access.WRITE):
            raise S3Error(
                "AccessDenied",
                "the file was in a deleted folder in which you may not write; ask an "
                "administrator to restore it",
            )
        ino = attr.parent


def _require_versions(request: S3Request) -> None:
    """Refuse an earlier file to a key whose own or user's policies withhold earlier versions."""
    intent = AccessRequest(
        request.user, request.key, "GetObjectVersion", partial(value_of, request)
    )
    evaluation.require(request.bucket, request.access, intent)


def _read_trash(place: Place, *, exact: bool) -> list[DeletedEntry]:
    """Return the entries below a path, or at it if `exact`, and others if that is cheaper."""
    try:
        search = Search.open(place)
        found = None if search is None else search.versions if exact else search.below()
        return list(islice(scan(place.calls) if found is None else found, TRASH_ENTRIES_MAX))
    except OSError as error:
        raise FsError(error.errno or errno.EIO, f"the trash cannot be read: {error}") from error


async def _copy_permissions(
    files: Files, former: Attr, ino: int, caller: Caller | None, *, is_closed: bool
) -> None:
    """Copy a former file's permissions to a new one: only the owner's if others would gain."""
    attr = await files.getattr(ino)
    was_open_to_guests = not is_closed and await grants.recorded(files, former) is not None
    if caller is not None and was_open_to_guests and await grants.recorded(files, attr):
        return  # S3 governs both, and has made the copy private, or shared it with the owner
    uid = former.uid if caller is None else attr.uid
    keeps_group = caller is None or access.in_group(caller, former.gid)
    gid = former.gid if keeps_group else attr.gid
    if (uid, gid) != (attr.uid, attr.gid):
        await files.setattr(ino, uid=uid, gid=gid)
    is_private = is_closed or gid != former.gid
    if former.acl and not is_private:
        await files.setxattr(ino, acl.ACCESS, acl_xattr(former, acl.ACCESS))
    else:
        if attr.acl:
            await files.removexattr(ino, acl.ACCESS)
        await files.setattr(ino, mode=former.mode & (0o700 if is_private else 0o777))
    if not was_open_to_guests and await files.find_xattr(ino, grants.XATTR) is not None:
        await files.removexattr(ino, grants.XATTR)


def _was_closed(former: Sequence[Attr], present: Sequence[Attr]) -> bool:
    """Return whether a directory kept others from a file, and is gone or may now admit them."""

    def rules(attr: Attr) -> tuple[int, int, int, bytes]:
        return attr.mode, attr.uid, attr.gid, attr.acl

    return any(
        (old.acl or old.mode & 0o011 != 0o011)
        and (depth >= len(present) or rules(old) != rules(present[depth]))
        for depth, old in enumerate(former)
    )


def _permits(attr: Attr, caller: Caller | None, want: int) -> bool:
    return caller is None or access.permits(attr, caller, want)


def _not_own() -> S3Error:
    return S3Error(
        "AccessDenied",
        "snapshots and the trash need your own permission on this folder, which a policy or an "
        "ACL of S3 does not give; ask its owner",
    )


def _file(path: str, size: int, time_ns: int) -> ObjectEntry:
    return ObjectEntry(path=path, type="file", size=size, modified_ms=time_ns // 1_000_000)


def _text(key: bytes) -> str:
    return key.decode("utf-8", "surrogateescape")


def _name(path: str) -> bytes:
    return keys.name_of(key_of(path))
