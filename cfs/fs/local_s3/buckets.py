"""Creates, describes, configures and deletes the buckets of one volume, as an administrator.

Settings are changed on behalf of the bucket's owner. A policy and a lifecycle rule act with their
author's access, so they never reach further than the owner could.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Annotated, Any, Literal, Protocol

import msgspec
import trio
from msgspec.structs import replace

from cfs.core.api import admin, s3
from cfs.core.api.meta import Attr
from cfs.core.api.quota import TREE, UNLIMITED
from cfs.core.api.volumes import DEFAULT_NAME, path_of
from cfs.core.errors import CfsError, Corrupt, FsError, Malformed, NotFound, Refused
from cfs.core.ids import DEFAULT_VOLUME
from cfs.fs.display.accounts import user_name
from cfs.fs.gateway.s3.auth import grants, policy, publication
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.auth.users import key_of_user
from cfs.fs.gateway.s3.objects.buckets import Buckets
from cfs.fs.gateway.s3.objects.settings import (
    ENABLED,
    SUSPENDED,
    BucketConfiguration,
    LockConfiguration,
    read_settings,
    write_settings,
)
from cfs.fs.gateway.s3.objects.tree import GATEWAY, Bucket
from cfs.fs.gateway.s3.protocol.documents import Element, document
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.local_s3 import documents
from cfs.fs.local_s3.gateway import LocalGateway, Requester, request_for, root_key
from cfs.fs.node.s3_identity import Identity

_NEW_NAME = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,254}")
Limit = Annotated[int, msgspec.Meta(ge=0, le=1 << 62, description="0 removes the limit.")]
Document = Annotated[
    str, msgspec.Meta(description="JSON text, as the AWS CLI takes it. Empty text removes it.")
]
Audited = Callable[[str, Mapping[str, Any]], AbstractAsyncContextManager[None]]
"""Records an action with this name and these arguments in the audit log, and then its outcome."""
_Step = tuple[str, Callable[[], Awaitable[object]]]


class Command(Protocol):
    """Runs an administrative command on the root leader."""

    async def __call__(self, request: admin.Request[admin.A], /) -> admin.A:
        """Return the command's reply. Raises CfsError."""
        ...


class DefaultRetention(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How long Object Lock retains new objects, in days or years. No mode means not at all."""

    mode: Literal["GOVERNANCE", "COMPLIANCE", ""] = ""
    days: Annotated[int, msgspec.Meta(ge=0, le=1 << 32)] = 0
    years: Annotated[int, msgspec.Meta(ge=0, le=1 << 32)] = 0


class BucketChange(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """New settings of a bucket. Those that are left out stay as they are."""

    versioning: bool | None = None
    object_lock: bool = False
    """Enables Object Lock and versioning, for ever."""
    retention: DefaultRetention | None = None
    lifecycle: Document | None = None
    cors: Document | None = None
    policy: Document | None = None
    notifications: Document | None = None
    quota_bytes: Limit | None = None
    quota_inodes: Limit | None = None


class BucketQuota(msgspec.Struct, frozen=True, kw_only=True):
    """The usage and the hard limits of a bucket's directory."""

    bytes: int
    inodes: int
    bytes_max: int | None
    inodes_max: int | None


class BucketDescription(msgspec.Struct, frozen=True, kw_only=True):
    """A bucket and its settings. `path` starts at the root of its volume."""

    name: str
    volume: str
    path: str
    mapped: bool
    """Whether `cfs s3 bucket set --path` chose the directory."""
    uid: int
    owner: str
    created_ms: int
    public: bool
    """Whether `--public` lets everybody read the bucket."""
    shared: bool
    """Whether its policy or ACL admits everybody."""
    versioning: str
    object_lock: bool
    retention: DefaultRetention
    lifecycle: str
    cors: str
    policy: str
    notifications: str
    quota: BucketQuota | None
    problem: str
    """Why a setting has no effect, if one has none."""


async def volume_number(access: AccessTable, command: Command, name: str) -> int:
    """Return the number of a volume, which the table then serves. Raises NotFound, Refused."""
    if name in {"", DEFAULT_NAME}:
        return DEFAULT_VOLUME
    number = (await command(admin.VolumeList(name=name))).volumes[0].number
    await access.volumes.learn([number])
    if access.volumes.get(number) is None:
        raise Refused(f"the volume {name} is being created or removed; see cfs volume list")
    return number


class BucketAdmin:
    """The buckets of the volume with a given number."""

    def __init__(
        self, local: LocalGateway, volume: int, command: Command, audited: Audited
    ) -> None:
        self._local = local
        self._files = local.files
        self._root = Requester(key=root_key(volume))
        self._access = local.access.namespace(self._root.key)
        self._buckets = Buckets(local.files)
        self._command = command
        self._audited = audited

    async def names(self) -> list[str]:
        """Return the names of all buckets, sorted."""
        return [bucket.name for bucket in await self._buckets.all(self._access)]

    async def describe(self, names: list[str]) -> list[BucketDescription]:
        """Describe buckets. Raises NotFound."""
        quotas = await self._quotas()
        return [await self._describe(name, quotas) for name in names]

    async def create(self, name: str, owner: Identity) -> None:
        """Create a bucket's directory in the volume's root; durable on return."""
        if not _NEW_NAME.fullmatch(name):
            raise Malformed(
                f"{name!r} cannot name a bucket: use letters, digits, '.', '-' and '_', and no "
                "dot at the start"
            )
        if path := self._definition(name).path:
            raise Refused(f"bucket {name} already exists, and stands for {path}; use another name")
        private = self._access.private
        async with self._audit("s3_bucket_create", name, user=owner["user"]):
            try:
                attr = await self._files.mkdir(
                    self._access.root,
                    name.encode(),
                    0o700 if private else 0o755,
                    uid=owner["uid"],
                    gid=owner["gid"],
                )
                if private:
                    await grants.apply(self._files, attr, grants.PRIVATE, None)
                await self._files.sync_names()
            except FsError as error:
                if error.errno != errno.EEXIST:
                    raise
                raise Refused(
                    f"{name} already exists; to change its owner, use chown on a mount"
                ) from None

    async def delete(self, name: str) -> None:
        """Delete an empty bucket with its settings and its quota."""
        attr, definition = await self._directory(name), self._definition(name)
        if definition.path:
            raise Refused(
                f"bucket {name} stands for the directory {definition.path}; end that with "
                "cfs s3 bucket remove, which keeps the files"
            )
        quotas = await self._quotas()
        async with self._audit("s3_bucket_delete", name):
            try:
                await self._local.send(self._root, request_for(self._root, "DELETE", name))
            except S3Error as error:
                if error.name != "BucketNotEmpty":
                    raise
                raise Refused(f"{error}; delete its files and their versions first") from None
            if attr.ino in quotas:
                await self._command(admin.QuotaRemove(kind=TREE, id=attr.ino))
            if definition in self._access.buckets:
                volume = self._access.name if self._access.volume else ""
                await self._command(admin.S3BucketRemove(name=name, volume=volume))

    async def change(self, name: str, change: BucketChange) -> int:
        """Change settings one by one; return the job that applies a quota, or 0.

        An error names the settings that were changed before it.
        """
        attr, quotas = await self._directory(name), await self._quotas()  # needs an administrator
        steps, done, job = list(self._steps(name, attr, change)), list[str](), 0
        async with self._audit("s3_bucket_configure", name, **admin.plain(change)):
            try:
                for setting, step in steps:
                    await step()
                    done.append(setting)
                if change.quota_bytes is not None or change.quota_inodes is not None:
                    job = await self._set_quota(name, attr, quotas.get(attr.ino), change)
            except CfsError as error:
                if not done:
                    raise
                raise Refused(f"{error} (changed before that: {', '.join(done)})") from error
        return job

    async def publish(self, name: str) -> None:
        """Tie the access that `--public` gives to the directory that has the name now, if any."""
        files, root = self._files, self._access.root
        kept = [b.name for b in self._access.buckets if b.public and b.name != name]
        if (bucket := await self._buckets.open_as(name, self._access, GATEWAY)) is not None:
            await publication.bind(files, root, name, bucket.ino)
            kept.append(name)
        await publication.unbind_others(files, root, kept)
        await files.sync_names()

    def _steps(self, name: str, attr: Attr, change: BucketChange) -> Iterator[_Step]:
        put = partial(self._put, name, attr)
        if change.object_lock and change.versioning is False:
            raise Malformed("Object Lock needs versioning; do not suspend it")
        if change.object_lock or change.versioning is not None:
            status = SUSPENDED if change.versioning is False else ENABLED
            body = document("VersioningConfiguration", [("Status", status)])
            yield "versioning", partial(put, "versioning", body)
        if change.object_lock or change.retention is not None:
            yield "Object Lock", partial(self._set_lock, name, attr, change)
        for subresource, element, text in (
            ("lifecycle", "LifecycleConfiguration", change.lifecycle),
            ("cors", "CORSConfiguration", change.cors),
        ):
            if text is not None:
                body = documents.to_xml(element, text) if text else b""
                yield subresource, partial(put, subresource, body)
        if change.notifications is not None:
            body = documents.to_xml("NotificationConfiguration", change.notifications or "{}")
            yield "notifications", partial(put, "notification", body)
        if change.policy is not None:
            yield "policy", partial(self._set_policy, name, attr, change.policy)

    async def _put(self, name: str, attr: Attr, subresource: str, body: bytes) -> None:
        """Set one setting as the bucket's owner, or remove it if the body is empty."""
        keyless = replace(self._root.key, user=str(attr.uid), uid=attr.uid, gid=attr.gid)
        key = key_of_user(attr.uid, self._access) or keyless
        owner = Requester(key=replace(key, access="", grants={}, s3_user=False, policy=""))
        method, query = "PUT" if body else "DELETE", {subresource: ""}
        await self._local.send(owner, request_for(owner, method, name, query=query, body=body))

    async def _set_lock(self, name: str, attr: Attr, change: BucketChange) -> None:
        lock, wanted = (await read_settings(self._files, attr.ino)).lock, change.retention
        if lock is None and not change.object_lock:
            raise Refused(f"bucket {name} has no Object Lock, which retention needs; enable it")
        if lock is not None and wanted is None:
            return
        content: list[Element] = [("ObjectLockEnabled", ENABLED)]
        if wanted is not None and wanted != DefaultRetention():
            periods = ("Days", wanted.days), ("Years", wanted.years)
            default: list[Element] = [("Mode", wanted.mode), *(p for p in periods if p[1])]
            content.append(("Rule", [("DefaultRetention", default)]))
        await self._put(name, attr, "object-lock", document("ObjectLockConfiguration", content))

    async def _set_policy(self, name: str, attr: Attr, text: str) -> None:
        if not text:  # not through S3, because the policy may deny its own removal
            bucket = Bucket(name, attr.ino, GATEWAY)
            await write_settings(self._files, bucket, {"author": None, "policy": ""})
            return
        if _allows(text, name) and key_of_user(attr.uid, self._access) is None:
            raise Refused(self._without_key(name, attr.uid))
        await self._put(name, attr, "policy", text.encode())

    async def _set_quota(
        self, name: str, attr: Attr, row: admin.QuotaRow | None, change: BucketChange
    ) -> int:
        before = (row.bytes_hard, row.inodes_hard) if row else (None, None)
        limits = [
            _limit(old) if new is None else new or None
            for old, new in zip(before, (change.quota_bytes, change.quota_inodes), strict=True)
        ]
        if not any(limits) and not (row and (_limit(row.bytes_soft) or _limit(row.inodes_soft))):
            return (await self._command(admin.QuotaRemove(kind=TREE, id=row.id))).job if row else 0
        path = path_of(self._access.name).rstrip("/") + self._path(name)
        max_bytes, inodes = (limit or UNLIMITED for limit in limits)
        request = admin.QuotaSet(kind=TREE, id=attr.ino, name=path, bytes=max_bytes, inodes=inodes)
        return (await self._command(request)).job

    async def _describe(self, name: str, quotas: dict[int, admin.QuotaRow]) -> BucketDescription:
        files, attr = self._files, await self._directory(name)
        settings, problem = BucketConfiguration(), ""
        shared = grants.is_public(await grants.recorded(files, attr) or ())
        try:
            settings = await read_settings(files, attr.ino)
            shared |= policy.is_public(settings.policy, name)
            author = policy.author_of(settings)
            lends = _allows(settings.policy, name) and not policy.is_for_owner(settings, attr.uid)
            if lends and author is None:
                problem = "the policy allows nothing, because its author is unknown; set it again"
            elif lends and not key_of_user(author or 0, self._access):
                problem = self._without_key(name, author or 0)
            elif settings.policy != policy.for_users(settings):
                problem = "as in MinIO, the policy does not apply to users, until it is set again"
        except (S3Error, Corrupt) as error:
            problem = f"the bucket is blocked by an invalid setting: {error}"
        lock, row = settings.lock or LockConfiguration(), quotas.get(attr.ino)
        key = key_of_user(attr.uid, self._access)
        names = (user.name for user in self._access.users if user.uid == attr.uid)
        owner = key.user if key else next(names, "")
        return BucketDescription(
            name=name,
            volume=self._access.name,
            path=self._path(name),
            mapped=bool(self._definition(name).path),
            uid=attr.uid,
            owner=owner or await trio.to_thread.run_sync(user_name, attr.uid),
            created_ms=attr.btime_ns // 1_000_000,
            public=await publication.is_published(files, self._access, name, attr.ino),
            shared=shared,
            versioning=settings.versioning,
            object_lock=settings.lock is not None,
            retention=msgspec.convert(lock, DefaultRetention, from_attributes=True),
            lifecycle=documents.lifecycle_json(settings.expiry),
            cors=documents.cors_json(settings.cors),
            policy=settings.policy,
            notifications=documents.notifications_json(
                await self._local.gateway.notifier.rules_of(name, attr.ino)
            ),
            quota=None if row is None else _quota(row),
            problem=problem,
        )

    def _without_key(self, name: str, uid: int) -> str:
        option = f" --volume {self._access.name}" if self._access.volume else ""
        return (
            f"a policy of bucket {name} grants the access of user {uid}, and allows nothing while "
            f"that user has no key; run cfs s3 key create --user {uid}{option}"
        )

    async def _directory(self, name: str) -> Attr:
        bucket = await self._buckets.open_as(name, self._access, GATEWAY)
        if bucket is None:
            raise NotFound(f"there is no bucket {name}; see cfs s3 bucket list --all")
        return await self._files.getattr(bucket.ino)

    def _definition(self, name: str) -> s3.Bucket:
        return next((b for b in self._access.buckets if b.name == name), s3.Bucket(name=name))

    def _path(self, name: str) -> str:
        return self._definition(name).path or f"/{name}"

    async def _quotas(self) -> dict[int, admin.QuotaRow]:
        rows = (await self._command(admin.QuotaList())).quotas
        return {row.id: row for row in rows if row.kind == "tree"}

    def _audit(self, action: str, name: str, **more: Any) -> AbstractAsyncContextManager[None]:
        return self._audited(action, {"name": name, "volume": self._access.name, **more})


def _allows(text: str, name: str) -> bool:
    return bool(text) and any(statement.allows for statement in policy.parse_policy(text, name))


def _limit(value: int | None) -> int | None:
    return None if value == UNLIMITED else value


def _quota(row: admin.QuotaRow) -> BucketQuota:
    return BucketQuota(
        bytes=row.bytes,
        inodes=row.inodes,
        bytes_max=_limit(row.bytes_hard),
        inodes_max=_limit(row.inodes_hard),
    )
