"""Routes of the file browser, for the holder of an S3 key and for an administrator, who is root.

What an administrator reads or changes here is audited, and what a user does is not, as in S3.
"""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, nullcontext
from functools import partial
from typing import Annotated, Literal
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from cfs.core.api import admin, audit
from cfs.core.api.methods import ROOT_KEYS, ROOT_SNAPSHOTS
from cfs.core.api.root import GetVolumeKeys
from cfs.core.api.s3 import Key
from cfs.core.api.snapshots import GetSnapshots
from cfs.core.errors import CfsError, FsError, Malformed, NotFound, Refused
from cfs.core.ids import volume_of_key
from cfs.fs.console import tickets
from cfs.fs.console.api.files import require_primary
from cfs.fs.console.api.key_sessions import is_signed_out, key_of_holder
from cfs.fs.console.cluster import Cluster
from cfs.fs.console.rechecks import Recheck, RecheckedBody
from cfs.fs.console.routing import (
    PREFIX,
    BucketName,
    Input,
    Name,
    Routes,
    UserCall,
    Visit,
    VolumeName,
    options,
    shell,
)
from cfs.fs.display.escaping import quoted, stored_path
from cfs.fs.gateway.s3.auth.sessions import TemporaryKey, secret_of
from cfs.fs.gateway.s3.auth.signature import EXPIRES_S_MAX
from cfs.fs.gateway.s3.auth.transfers import GRACE_MS
from cfs.fs.gateway.s3.objects.keys import KEY_BYTES_MAX
from cfs.fs.gateway.s3.objects.listing import KEYS_MAX
from cfs.fs.gateway.s3.objects.metadata import key_digest
from cfs.fs.gateway.s3.objects.tree import retry_on_enoent
from cfs.fs.gateway.s3.protocol.errors import translated
from cfs.fs.gateway.s3.protocol.request import key_of
from cfs.fs.local_s3.buckets import volume_number
from cfs.fs.local_s3.gateway import Requester, root_key
from cfs.fs.local_s3.history import History
from cfs.fs.local_s3.objects import ObjectPage, Objects, Progress, bucket_page, for_each
from cfs.net.http.message import BadRequest, Response

routes = Routes()
CHANGES_MAX = 200
"""The files of a folder that one request deletes or restores."""
COUNTED_MAX = 10_000
"""The objects after which a request stops counting a bucket by its listing."""
INDEX_S = 15.0
"""How long a request waits for the file index, which may be catching up."""
_DESCRIBE_CLIENT = ("user-agent", "referer")
_SELECT_BYTES = ("range", "if-range")
_DESCRIBE_BYTES = ("accept-ranges", "content-range", "etag", "last-modified")
ObjectPath = Annotated[
    str, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX, description="An object's key.")
]
Text = Annotated[str, msgspec.Meta(max_length=2 * KEY_BYTES_MAX)]
VersionId = Annotated[str, msgspec.Meta(max_length=255, pattern=r"^[!-~]*$")]


class UserVolume(Input, frozen=True, kw_only=True):
    """A volume. An S3 key has only its own, and an administrator starts in the default one."""

    volume: VolumeName | None = None


class Paging(UserVolume, frozen=True, kw_only=True):
    """The start of the names to list, and the `next` of the previous page."""

    prefix: Text = ""
    after: Text = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=KEYS_MAX)] = 100


class BucketPaging(Paging, frozen=True, kw_only=True):
    """A page of a bucket."""

    bucket: BucketName


class SnapshotPaging(BucketPaging, frozen=True, kw_only=True):
    """A page of a bucket, as it is now or in a snapshot."""

    snapshot: Name | None = None


class Folder(UserVolume, frozen=True, kw_only=True):
    """A folder of a bucket."""

    bucket: BucketName
    prefix: Text = ""


class OneObject(UserVolume, frozen=True, kw_only=True):
    """A file. A path that ends with a slash is a folder."""

    bucket: BucketName
    path: ObjectPath


class Upload(OneObject, frozen=True, kw_only=True):
    """Where to store the request's body."""

    replace: bool = False


class ObjectVersion(OneObject, frozen=True, kw_only=True):
    """A file, or one version of it."""

    version: VersionId = ""


class NewLink(ObjectVersion, frozen=True, kw_only=True):
    """A file, and how long a link to it works."""

    valid_s: Annotated[int, msgspec.Meta(ge=1, le=EXPIRES_S_MAX)] = 3600


class Selection(ObjectVersion, frozen=True, kw_only=True):
    """A file, a version, or with `recursive` the files of a folder that follow `after`."""

    recursive: bool = False
    after: Text = ""


class Restoration(Selection, frozen=True, kw_only=True):
    """The files to restore, and one source: `version`, `snapshot` or `trash`."""

    snapshot: Name | None = None
    trash: bool = False


class SharedFile(Input, frozen=True, kw_only=True):
    """The secret of a link."""

    link: Annotated[str, msgspec.Meta(max_length=8192)]


class FolderSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot that includes a folder."""

    name: str
    created_ms: int


class FolderSnapshots(msgspec.Struct, frozen=True, kw_only=True):
    """Snapshots, newest first."""

    snapshots: list[FolderSnapshot]


class Uploaded(msgspec.Struct, frozen=True, kw_only=True):
    """A stored file; its ETag is the MD5 of its bytes."""

    etag: str


class Link(msgspec.Struct, frozen=True, kw_only=True):
    """The path and query at which the console sends a file to anybody."""

    path: str
    expires_ms: int


class LinkLimit(msgspec.Struct, frozen=True, kw_only=True):
    """The longest time for which a link that is made now can work."""

    valid_s_max: int


class OneBucket(UserVolume, frozen=True, kw_only=True):
    """A bucket."""

    bucket: BucketName


class BucketUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The number and the size of a bucket's current objects.

    `listing` is exact. `index` counts the files in the file index, which omits the keys that are no
    paths. `part` counts only the first objects.
    """

    objects: int
    bytes: int
    source: Literal["listing", "index", "part"]


def _url(request: OneObject) -> str:
    return quoted(f"s3://{request.bucket}/{request.path}")


def _s3api(operation: str, request: ObjectVersion, **more: str) -> str:
    return f"aws s3api {operation}{options(bucket=request.bucket, key=request.path, **more)}"


def _delete_command(request: Selection) -> str:
    if request.version:
        return _s3api("delete-object", request, version_id=request.version)
    return f"aws s3 rm {_url(request)}{' --recursive' * request.recursive}"


def _restore_command(request: Restoration) -> str:
    if request.version:
        source = f"{request.bucket}/{request.path}?versionId={request.version}"
        return _s3api("copy-object", request, copy_source=source)
    path = f' "$BUCKET"{quoted("/" + request.path)}'
    if request.snapshot is None:
        return shell("undelete") + path
    return shell("snapshot restore", request.snapshot, keep_new=True) + path


@routes.query("/objects/buckets", "user")
async def list_own_buckets(call: UserCall, request: Paging) -> ObjectPage:
    """List the buckets that the user may write to, or to which the key is limited."""
    async with _open(call, await _key(call, request), "") as objects:
        return await bucket_page(objects.local, objects.requester, *_page(request))


@routes.query("/objects/usage", "user")
async def get_bucket_usage(call: UserCall, request: OneBucket) -> BucketUsage:
    """Count the objects that the user may list in a bucket, up to 10,000.

    An administrator gets the figures of the file index for a bucket with over 1,000.
    """
    count = size = 0
    async with _bucket(call, request) as objects, aclosing(objects.pages()) as pages:
        async for bucket, page in pages:
            is_large = page.last and not count and isinstance(call.holder, admin.ApiToken)
            if is_large and (usage := await _indexed(call, objects, bucket.ino)):
                return usage
            count += len(page.entries)
            size += sum(entry.size for entry in page.entries)
            if page.last and count >= COUNTED_MAX:
                return BucketUsage(objects=count, bytes=size, source="part")
    return BucketUsage(objects=count, bytes=size, source="listing")


async def _indexed(call: UserCall, objects: Objects, directory: int) -> BucketUsage | None:
    """Return a directory's usage in the file index; None while that is off or being built."""
    try:
        path = stored_path(os.fsdecode(await objects.local.files.path_of(directory)))
        reply = await call.cluster.command(admin.TopDirs(path=path, limit=1), call.actor, INDEX_S)
    except CfsError:
        return None
    return BucketUsage(objects=reply.total.files, bytes=reply.total.size, source="index")


@routes.query("/objects", "user")
async def list_objects(call: UserCall, request: SnapshotPaging) -> ObjectPage:
    """List one page of a folder, by name."""
    async with _bucket(call, request) as objects:
        if request.snapshot is None:
            return await _with_names(call, objects, await objects.page(*_page(request)))
        return await _history(call, objects).snapshot_page(request.snapshot, *_page(request))


@routes.query("/objects/versions", "user")
async def list_versions(call: UserCall, request: BucketPaging) -> ObjectPage:
    """List one page of a folder's versions and delete markers."""
    async with _bucket(call, request) as objects:
        return await _with_names(call, objects, await objects.versions(*_page(request)))


@routes.query("/objects/snapshots", "user")
async def list_folder_snapshots(call: UserCall, request: Folder) -> FolderSnapshots:
    """List the snapshots that include a folder."""
    async with _bucket(call, request) as objects:
        names = await _history(call, objects).snapshots(request.prefix)
    of_volume = GetSnapshots(volume=objects.requester.key.volume)
    reply = await call.cluster.process.leader.call(ROOT_SNAPSHOTS, of_volume)
    taken = {snapshot.name: snapshot.created_ms for snapshot in reply.snapshots}
    return FolderSnapshots(
        snapshots=[FolderSnapshot(name=n, created_ms=taken[n]) for n in names if n in taken]
    )


@routes.query("/objects/trash", "user")
async def list_deleted_objects(call: UserCall, request: BucketPaging) -> ObjectPage:
    """List one page of the user's deleted files in and below a folder."""
    require_primary(call)
    async with _bucket(call, request) as objects:
        return await _history(call, objects).trash_page(*_page(request))


@routes.query("/objects/content", "user")
async def download(call: UserCall, request: ObjectVersion) -> Response:
    """Download a file, or the part of it that the header `Range` names."""
    recheck = Recheck(partial(_confirm_caller, call))
    async with _bucket(call, request) as objects:
        response = await _send_file(call, recheck, objects, request.path, request.version)
    _note_transfer(call, "file_download", request)
    return response


@routes.upload("/objects/content", "user")
async def upload(call: UserCall, request: Upload) -> Uploaded:
    """Upload a file of any size. It appears when it is complete and durable."""
    require_primary(call)
    kind = call.http.headers.get("content-type", "")
    body = RecheckedBody(call.http.body, Recheck(partial(_confirm_caller, call)))
    async with _bucket(call, request) as objects:
        etag = await objects.write(request.path, body, kind, replace=request.replace)
    _note_transfer(call, "file_upload", request)
    return Uploaded(etag=etag.strip('"'))


@routes.action("/objects/delete", "user", _delete_command)
async def delete_objects(call: UserCall, request: Selection) -> Progress:
    """Delete a file, one version for ever, or up to 200 files of a folder."""
    _check_selection(call, request)
    async with _audited(call, "file_delete", request), _bucket(call, request) as objects:
        if request.recursive:
            page = await objects.page(request.path, request.after, CHANGES_MAX, flat=True)
            return await for_each(page, objects.delete)
        await objects.delete(request.path, request.version)
        return Progress(done=1)


@routes.action("/objects/restore", "user", _restore_command)
async def restore_objects(call: UserCall, request: Restoration) -> Progress:
    """Restore a file, or up to 200 files of a folder.

    A version or a snapshot replaces the current file as an upload does. The trash replaces nothing.
    """
    _check_selection(call, request)
    path, snapshot, page = request.path, request.snapshot, (request.after, CHANGES_MAX)
    if bool(request.version) + (snapshot is not None) + request.trash != 1:
        raise Malformed("name one source to restore from: version, snapshot or trash")
    async with _audited(call, "file_restore", request), _bucket(call, request) as objects:
        history = _history(call, objects)
        if request.recursive and snapshot is not None:
            listed = await history.snapshot_page(snapshot, path, *page, flat=True)
            return await for_each(listed, partial(history.restore_from_snapshot, snapshot))
        if request.recursive:
            return await history.undelete_page(path, *page)
        if snapshot is not None:
            await history.restore_from_snapshot(snapshot, path)
        elif request.trash:
            await history.undelete(path)
        else:
            await history.restore_version(path, request.version)
        return Progress(done=1)


@routes.query("/objects/link", "user")
async def get_link_limit(call: UserCall, _request: Input) -> LinkLimit:
    """Get the longest `valid_s` of a new link, which cannot outlast a token or an expiring key."""
    left_ms = _ends_ms(call.holder) - call.cluster.now_ms()
    return LinkLimit(valid_s_max=max(0, min(EXPIRES_S_MAX, left_ms // 1000)))


@routes.action(
    "/objects/link", "user", lambda r: f"aws s3 presign {_url(r)} --expires-in {r.valid_s}"
)
async def create_link(call: UserCall, request: NewLink) -> Link:
    """Make a link with which anybody can download a file, for up to 7 days.

    It has the access that the user has when it is opened, and ends with the key or the token. It
    follows its owner's new uploads to the same key, but no older or renamed file.
    """
    holder, expires_ms = call.holder, call.cluster.now_ms() + request.valid_s * 1000
    if expires_ms > _ends_ms(holder):
        raise Refused(
            "a link ends with your token, session or key; choose a shorter time, or use an S3 key "
            "that lasts longer"
        )
    async with _audited(call, "file_link", request), _bucket(call, request) as objects:
        attr, *_ = await retry_on_enoent(partial(objects.describe, request.path, request.version))
    key, is_key = objects.requester.key, isinstance(holder, Key)
    ticket = tickets.Ticket(
        holder=_name_in_ticket(holder),
        volume=None if is_key else key.volume,
        expires_ms=expires_ms,
        bucket=request.bucket,
        path=key_of(request.path),
        version=request.version,
        ino=attr.ino,
        uid=attr.uid,
        since_ns=max(call.cluster.process.time.time_ns(), attr.btime_ns),
    )
    secret = secret_of(key) if is_key else await _volume_secret(call.cluster, key.volume)
    assert secret is not None
    link = call.tokens.wrap(tickets.seal(tickets.LINK, ticket, secret))
    return Link(path=f"{PREFIX}/shared?link={link}", expires_ms=expires_ms)


@routes.query("/shared", "anybody")
async def follow_link(visit: Visit, request: SharedFile) -> Response:
    """Download the file of a link."""
    presented = tickets.read(tickets.LINK, visit.tokens.unwrap(request.link))
    key = presented and await _key_of_link(visit, presented)
    if not (presented and key):
        raise BadRequest(403, "the link is incomplete or was revoked; ask for a new one")
    ticket = presented.ticket
    if ticket.expires_ms <= visit.cluster.now_ms():
        raise BadRequest(403, "the link has expired; ask for a new one")
    path = ticket.path.decode("utf-8", "surrogateescape")
    if not path or not ticket.bucket:  # only the holder of the key can have signed this
        raise BadRequest(403, "the link names no file; ask for a new one")
    recheck = Recheck(partial(_confirm_link, visit, key, presented))
    async with _open(visit, key, ticket.bucket) as objects:
        describe = partial(objects.describe, path, ticket.version)
        attr, metadata, is_owners = await retry_on_enoent(describe)
        is_upload = is_owners and metadata.key == key_digest(ticket.bucket, ticket.path)
        is_newer = min(attr.btime_ns, attr.mtime_ns) > ticket.since_ns  # a restore keeps the mtime
        is_followed = is_upload and is_newer and attr.uid == ticket.uid
        if ticket.ino not in {0, attr.ino} and not is_followed:
            raise BadRequest(404, "another file has taken this file's name; ask for a new link")
        return await _send_file(visit, recheck, objects, path, ticket.version, metadata.etag)


async def _confirm_caller(call: UserCall) -> None:
    """Raise CfsError if the token or the session of a running transfer has ended."""
    if isinstance(call.holder, Key):
        await _confirm_key(call.cluster, call.holder, tickets.read(tickets.SESSION, call.secret))
    elif not await _is_administrator(call, call.holder.token_id):
        raise BadRequest(401, "the token was revoked or has expired; get another with cfs console")


async def _confirm_link(visit: Visit, key: Key, presented: tickets.Presented) -> None:
    """Raise CfsError if the link of a running download was revoked. It may expire meanwhile."""
    if presented.ticket.volume is None:
        await _confirm_key(visit.cluster, key, presented if isinstance(key, TemporaryKey) else None)
    elif await _key_of_link(visit, presented) is None:
        raise BadRequest(403, "the link was revoked; ask for a new one")


async def _confirm_key(cluster: Cluster, key: Key, session: tickets.Presented | None) -> None:
    """Raise CfsError after a withdrawal or a sign-out. An expiry has a gateway's grace period."""
    await cluster.s3.access()
    cluster.s3.credentials.confirm(key, GRACE_MS)
    if session and await is_signed_out(cluster, key, session):
        raise BadRequest(401, "the session has ended; sign in again")


def _ends_ms(holder: Key | admin.ApiToken) -> int:
    """Return the time at which a holder's links stop working."""
    ends_ms = holder.expires_ms or 1 << 62
    return min(ends_ms, holder.session.expires_ms) if isinstance(holder, TemporaryKey) else ends_ms


async def _with_names(call: UserCall, objects: Objects, page: ObjectPage) -> ObjectPage:
    """Name the owners that S3 knows only by uid."""
    uids = {int(entry.owner) for entry in page.entries if entry.owner.isdecimal()}
    names = await call.cluster.user_names(uids, objects.requester.key.volume)
    named = [replace(entry, owner=names.get(entry.owner, entry.owner)) for entry in page.entries]
    return replace(page, entries=named)


def _name_in_ticket(holder: Key | admin.ApiToken) -> str:
    if isinstance(holder, TemporaryKey):
        return holder.token
    return holder.access if isinstance(holder, Key) else holder.token_id


async def _key_of_link(visit: Visit, presented: tickets.Presented) -> Key | None:
    cluster, ticket = visit.cluster, presented.ticket
    access = await cluster.s3.access()
    if ticket.volume is None:
        key = await key_of_holder(cluster, ticket.holder)
        if key is None or not presented.is_signed_with(secret_of(key)):
            return None
        has_ended = isinstance(key, TemporaryKey) and await is_signed_out(cluster, key, presented)
        return None if has_ended else key
    secret = await _volume_secret(cluster, ticket.volume)
    if secret is None or not presented.is_signed_with(secret):
        return None
    await access.volumes.learn([ticket.volume])
    return root_key(ticket.volume) if await _is_administrator(visit, ticket.holder) else None


async def _is_administrator(visit: Visit, token_id: str) -> bool:
    tokens = (await visit.cluster.command(admin.ApiTokenList(), visit.actor)).tokens
    return any(
        (t.token_id, t.state, t.role) == (token_id, "valid", "administrator") for t in tokens
    )


async def _volume_secret(cluster: Cluster, volume: int) -> bytes | None:
    """Return what signs an administrator's links: a key whose holders can read the files anyway."""
    keys = (await cluster.process.leader.call(ROOT_KEYS, GetVolumeKeys())).keys
    versions = [version for version in keys if volume_of_key(version) == volume]
    return keys[max(versions)] if versions else None


async def _send_file(
    visit: Visit, recheck: Recheck, objects: Objects, path: str, version: str, etag: str = ""
) -> Response:
    condition = {"if-match": f'"{etag}"'} if etag else {}
    response = await objects.read(path, version, _headers(visit, _SELECT_BYTES) | condition)
    if isinstance(response.body, AsyncGenerator):
        response.body = await visit.cluster.s3.kept_open(recheck.download(response.body))
    name = quote(key_of(path.rstrip("/").rpartition("/")[2]), safe="")
    response.headers = {
        **{n: value for n, value in response.headers.items() if n in _DESCRIBE_BYTES},
        "content-disposition": f"attachment; filename*=UTF-8''{name}",
    }
    return response


async def _key(call: UserCall, request: UserVolume) -> Key:
    access = await call.cluster.s3.access()
    if isinstance(call.holder, admin.ApiToken):
        command = partial(call.cluster.command, actor=call.actor)
        return root_key(await volume_number(access, command, request.volume or ""))
    if request.volume not in {None, access.namespace(call.holder).name}:
        raise NotFound(f"this key has no volume {request.volume}; leave the volume out")
    return call.holder


@asynccontextmanager
async def _bucket(
    call: UserCall, request: BucketPaging | Folder | OneBucket | OneObject
) -> AsyncIterator[Objects]:
    async with _open(call, await _key(call, request), request.bucket) as objects:
        yield objects


@asynccontextmanager
async def _open(visit: Visit, key: Key, bucket: str) -> AsyncIterator[Objects]:
    http, headers = visit.http, _headers(visit, _DESCRIBE_CLIENT)
    requester = Requester(key=key, peer=http.peer, secure=http.secure, headers=headers)
    async with visit.cluster.s3.open() as local:
        try:
            yield Objects(local, requester, bucket)
        except FsError as error:
            if (refusal := translated(error)).name == "InternalError":
                raise
            raise refusal from error


def _headers(visit: Visit, names: tuple[str, ...]) -> dict[str, str]:
    return {name: value for name, value in visit.http.headers.items() if name in names}


def _history(call: UserCall, objects: Objects) -> History:
    return History(objects, call.cluster.files)


def _page(request: Paging) -> tuple[str, str, int]:
    return request.prefix, request.after, request.limit


def _check_selection(call: UserCall, request: Selection) -> None:
    require_primary(call)
    if request.recursive and (request.version or not request.path.endswith("/")):
        raise Malformed("recursive needs a path that ends with a slash, and no version")
    if request.after and not request.recursive:
        raise Malformed("after continues a folder; send it only with recursive")


def _audited(call: UserCall, name: str, request: Input) -> AbstractAsyncContextManager[None]:
    if isinstance(call.holder, Key):
        return nullcontext()
    return call.cluster.audit.recording(call.actor, name, _given(request))


def _note_transfer(call: UserCall, name: str, request: Input) -> None:
    """Audit an administrator's transfer, within limits: a large folder must not flush the log."""
    if isinstance(call.holder, admin.ApiToken):
        arguments = audit.describe(_given(request))
        action = audit.Action(name=name, outcome=audit.OK, actor=call.actor, arguments=arguments)
        call.cluster.audit.report_limited(action)


def _given(request: Input) -> dict[str, object]:
    return {name: value for name, value in admin.plain(request).items() if value}
