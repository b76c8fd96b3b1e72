"""Buckets: which directories they are; `authorization` decides what a request may do in them.

Every directory in the root of the file system is a bucket, as far as its name can be one and the
user may enter it. Settings of the cluster (`cfs s3 bucket`) give others a name, and let anybody
read. A key with grants is held to the buckets they name.
"""

from __future__ import annotations

import errno
import re
import stat
from collections.abc import Collection
from typing import NamedTuple

from cfs.core.api import s3
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta.access import READ, SEARCH, WRITE, permits
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.callers import NOBODY
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.bucket_paths import Resolved, resolve
from cfs.fs.gateway.s3.objects.settings import Settings, read_settings
from cfs.fs.gateway.s3.objects.tree import UMASK, Bucket, Visitor
from cfs.fs.gateway.s3.protocol.errors import S3Error

_ASKED = re.compile(r"[A-Za-z0-9._-]{1,255}")
"""What clients let people ask for."""
_NEW = re.compile(r"(?!\d+\.\d+\.\d+\.\d+$)(?!xn--)[a-z0-9](?:[a-z0-9-]|\.(?![.-])){1,61}[a-z0-9]")
"""What S3 lets a new bucket be called."""
ANYBODY = Visitor(NOBODY, NOBODY, Caller(NOBODY, NOBODY))


class Listed(NamedTuple):
    """A bucket in a listing."""

    name: str
    attr: Attr

    @property
    def ino(self) -> int:
        """Its directory."""
        return self.attr.ino


def visitor_of(key: s3.Key | None) -> Visitor:
    """Give the user that a key acts as; nobody without one."""
    if key is None:
        return ANYBODY
    caller = Caller(key.uid, key.gid, key.groups) if key.uid else None
    return Visitor(key.uid, key.gid, caller)


class Buckets:
    """The buckets of one file system."""

    def __init__(self, files: Files) -> None:
        self._files = files

    async def open(self, name: str, access: s3.Access, visitor: Visitor) -> Bucket:
        """Open a bucket for a visitor. Raises NoSuchBucket, EACCES."""
        bucket = await self.open_as(name, access, visitor)
        if bucket is None:
            raise S3Error("NoSuchBucket", f"there is no bucket {name}", BucketName=name)
        return bucket

    async def open_as(self, name: str, access: s3.Access, visitor: Visitor) -> Bucket | None:
        """Open a bucket, if it exists; no policy applies. Raises EACCES."""
        found = await self._resolve(_settings(access, name))
        if found is None:
            return None
        found.check(visitor.caller)
        return Bucket(name, found.attr.ino, visitor)

    async def settings(self, name: str, access: s3.Access) -> Settings:
        """Give what the owner of a bucket has said; nothing of one that is not there."""
        attr = await self._find(_settings(access, name))
        return Settings() if attr is None else await read_settings(self._files, attr.ino)

    async def _find(self, settings: s3.Bucket) -> Attr | None:
        found = await self._resolve(settings)
        return None if found is None else found.attr

    async def _resolve(self, settings: s3.Bucket) -> Resolved | None:
        if settings.path:
            return await resolve(self._files, settings.path)
        if not _can_be(settings.name):
            return None
        return await resolve(self._files, settings.name, follow=False)

    async def open_to(self, key: s3.Key, access: s3.Access) -> list[Listed]:
        """List the buckets that a key was granted, or else those that its user may change, by name.

        What others merely let him read opens by its name.
        """
        caller = visitor_of(key).caller
        want = SEARCH | (READ if key.grants else WRITE)
        found = await self.all(access, set(key.grants))
        return [one for one in found if caller is None or permits(one.attr, caller, want)]

    async def all(self, access: s3.Access, names: Collection[str] = ()) -> list[Listed]:
        """List all buckets, or those of some names, by name."""
        wanted = set(names) or {bucket.name for bucket in access.buckets}
        if not names:
            async for page in self._files.pages(ROOT_INO):
                directories = (entry for entry in page if stat.S_ISDIR(entry.kind))
                wanted |= {entry.name.decode("ascii", "replace") for entry in directories}
        found = []
        for name in sorted(wanted):
            attr = await self._find(_settings(access, name))
            if attr is not None:
                found.append(Listed(name, attr))
        return found

    async def create(self, name: str, key: s3.Key, access: s3.Access, mode: int) -> bool:
        """Make a bucket: a directory in the root. False: the user has it. Raises S3Error."""
        if not _NEW.fullmatch(name):
            raise S3Error(
                "InvalidBucketName",
                "a bucket's name has 3 to 63 small letters, digits, dots and hyphens",
            )
        settings = _settings(access, name)
        user = visitor_of(key)
        there = await self._find(settings)
        if there is not None and user.caller is not None and there.uid != user.uid:
            raise S3Error("BucketAlreadyExists", f"bucket {name} is there, and another user's")
        if key.grants and key.grants.get(name) != s3.WRITE:
            raise S3Error("AccessDenied", f"key {key.access} may not make bucket {name}")
        if there is not None:
            return False  # as in us-east-1, which is what `HeadBucket` says
        try:
            await self._files.mkdir(
                ROOT_INO, name.encode(), mode, uid=user.uid, gid=user.gid, umask=UMASK,
                caller=user.caller,
            )  # fmt: skip
        except FsError as error:
            if error.errno != errno.EACCES:
                raise
            raise S3Error(
                "AccessDenied",
                f"user {key.user} may make no directory in the root of the file system; an "
                f"administrator can: cfs s3 bucket create {name} --user {key.user}",
            ) from None
        await self._files.sync_names()
        return True

    async def remove(self, bucket: Bucket, access: s3.Access) -> None:
        """Remove an empty bucket. Raises BucketNotEmpty, AccessDenied."""
        if _settings(access, bucket.name).path:
            raise S3Error("AccessDenied", f"bucket {bucket.name} is one by 'cfs s3 bucket'")
        try:
            await self._files.rmdir(ROOT_INO, bucket.name.encode(), caller=bucket.visitor.caller)
        except FsError as error:
            if error.errno != errno.ENOTEMPTY:
                raise
            raise S3Error("BucketNotEmpty", f"bucket {bucket.name} has objects") from None
        await self._files.sync_names()


def _settings(access: s3.Access, name: str) -> s3.Bucket:
    return next((b for b in access.buckets if b.name == name), s3.Bucket(name=name))


def _can_be(name: str) -> bool:
    """Tell whether a directory of this name is a bucket by itself."""
    return bool(_ASKED.fullmatch(name)) and name[0] != "." and not keys.is_ours(name.encode())
