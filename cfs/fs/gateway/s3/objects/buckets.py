"""Maps bucket names to directories; `authorization` decides on access to them.

Each directory in a volume's root is a bucket, if its name is valid and the user may enter it.
`cfs s3 bucket` can name other directories as buckets and make buckets public. An access key with
grants is restricted to the buckets that they name.
"""

from __future__ import annotations

import errno
import re
import stat
from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple

from cfs.core.api import s3
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.core.meta.access import READ, SEARCH, WRITE, permits
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.auth.namespace import Namespace
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.bucket_paths import Resolved, resolve
from cfs.fs.gateway.s3.objects.settings import BucketConfiguration, read_settings
from cfs.fs.gateway.s3.objects.tree import UMASK, Bucket, Principal
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.squashing import NOBODY

_ADDRESSABLE = re.compile(r"[A-Za-z0-9._-]{1,255}")
"""Matches the bucket names that S3 clients accept in requests."""
_NEW = re.compile(r"(?!\d+\.\d+\.\d+\.\d+$)(?!xn--)[a-z0-9](?:[a-z0-9-]|\.(?![.-])){1,61}[a-z0-9]")
"""Matches the names that S3 allows for a new bucket."""
ANONYMOUS = Principal(NOBODY, NOBODY, Caller(NOBODY, NOBODY))


class Listed(NamedTuple):
    """A bucket in a listing."""

    name: str
    attr: Attr

    @property
    def ino(self) -> int:
        """The inode number of the bucket's directory."""
        return self.attr.ino


def principal_of(key: s3.Key | None) -> Principal:
    """Return the identity that an access key acts as, or the anonymous one for None."""
    if key is None:
        return ANONYMOUS
    caller = Caller(key.uid, key.gid, key.groups) if key.uid else None
    return Principal(key.uid, key.gid, caller)


class Buckets:
    """Finds, lists, creates and deletes the S3 buckets of one file system."""

    def __init__(self, files: Files) -> None:
        self._files = files

    async def open(self, name: str, access: Namespace, principal: Principal) -> Bucket:
        """Open a bucket as a given user. Raises NoSuchBucket, EACCES."""
        bucket = await self.open_as(name, access, principal)
        if bucket is None:
            raise S3Error("NoSuchBucket", f"there is no bucket {name}", BucketName=name)
        return bucket

    async def open_as(self, name: str, access: Namespace, principal: Principal) -> Bucket | None:
        """Open an S3 bucket as a given user, ignoring its policy; None if it does not exist.

        Raises EACCES.
        """
        resolved = await self._resolve(access, name)
        if resolved is None:
            return None
        resolved.check(principal.caller)
        return Bucket(name, resolved.attr.ino, principal)

    async def settings(self, name: str, access: Namespace) -> BucketConfiguration:
        """Return a bucket's settings, or the defaults if the bucket does not exist."""
        attr = await self._find(access, name)
        return BucketConfiguration() if attr is None else await read_settings(self._files, attr.ino)

    async def _find(self, access: Namespace, name: str) -> Attr | None:
        resolved = await self._resolve(access, name)
        return None if resolved is None else resolved.attr

    async def _resolve(self, access: Namespace, name: str) -> Resolved | None:
        if path := _settings(access, name).path:
            return await resolve(self._files, access.root, path)
        if not access.root or not is_bucket_name(name):
            return None
        return await resolve(self._files, access.root, name, follow=False)

    async def open_to(
        self, key: s3.Key, access: Namespace, is_shared: Callable[[str], Awaitable[bool]]
    ) -> list[Listed]:
        """List the buckets granted to an access key, or else those its user may write, by name.

        Of those that the user can only read, the list has those that `is_shared` accepts. The
        others are accessible by name.
        """
        caller = principal_of(key).caller
        want = SEARCH | (READ if key.grants else WRITE)
        buckets = await self.all(access, set(key.grants))
        return [
            bucket
            for bucket in buckets
            if caller is None or permits(bucket.attr, caller, want) or await is_shared(bucket.name)
        ]

    async def all(self, access: Namespace, names: Collection[str] = ()) -> list[Listed]:
        """List all buckets, or only those in `names`, sorted by name."""
        wanted = set(names) or {bucket.name for bucket in access.buckets}
        if not names:
            async for page in self._files.pages(access.root):
                directories = (entry for entry in page if stat.S_ISDIR(entry.kind))
                wanted |= {entry.name.decode("ascii", "replace") for entry in directories}
        buckets = []
        for name in sorted(wanted):
            attr = await self._find(access, name)
            if attr is not None:
                buckets.append(Listed(name, attr))
        return buckets

    async def create(
        self, name: str, key: s3.Key, access: Namespace, mode: int, *, privileged: bool = False
    ) -> tuple[Bucket, bool]:
        """Return a user's bucket, and whether its directory had to be created. Raises S3Error.

        With `privileged`, the root's permissions do not matter, and any existing bucket is refused.
        """
        if not _NEW.fullmatch(name):
            raise S3Error(
                "InvalidBucketName",
                "a bucket name must have 3 to 63 lower-case letters, digits, dots and hyphens",
            )
        user = Principal(key.uid, key.gid, None) if privileged else principal_of(key)
        existing = await self._resolve(access, name)
        if existing and (privileged or (user.caller is not None and existing.attr.uid != user.uid)):
            raise S3Error(
                "BucketAlreadyExists", f"bucket {name} already exists and belongs to another user"
            )
        if key.grants and key.grants.get(name) != s3.WRITE:
            raise S3Error("AccessDenied", f"key {key.access} may not create bucket {name}")
        if existing is not None:  # no error, as in us-east-1, the region that `HeadBucket` reports
            existing.check(user.caller)
            return Bucket(name, existing.attr.ino, user), False
        if _settings(access, name).path not in {"", f"/{name}"}:  # `mkdir` would not create it
            option = f" --volume {access.name}" if access.volume else ""
            raise S3Error(
                "InvalidBucketState",
                (
                    f"bucket {name} is mapped to a directory that does not exist; ask an "
                    f"administrator to run: cfs s3 bucket set {name} --path DIRECTORY{option}"
                ),
            )
        try:
            attr = await self._files.mkdir(
                access.root,
                name.encode(),
                mode,
                uid=user.uid,
                gid=user.gid,
                umask=UMASK,
                caller=user.caller,
            )
        except FsError as error:
            if error.errno != errno.EACCES:
                raise
            option = f" --volume {access.name}" if access.volume else ""
            raise S3Error(
                "AccessDenied",
                (
                    f"user {key.user} may not create directories in the file system's root; "
                    f"ask an administrator to run: cfs s3 bucket create {name} --user "
                    f"{key.user}{option}"
                ),
            ) from None
        await self._files.sync_names()
        return Bucket(name, attr.ino, user), True

    async def remove(self, bucket: Bucket, access: Namespace) -> None:
        """Remove an empty bucket. Raises BucketNotEmpty, AccessDenied."""
        if _settings(access, bucket.name).path:
            raise S3Error(
                "AccessDenied",
                (
                    f"bucket {bucket.name} was defined with 'cfs s3 bucket' and cannot be "
                    "deleted through S3"
                ),
            )
        try:
            await self._files.rmdir(
                access.root,
                bucket.name.encode(),
                ino=bucket.ino,
                caller=bucket.principal.caller,
                if_unused=True,
            )
        except FsError as error:
            if error.errno == errno.ESTALE:
                raise replaced(bucket.name) from None
            if error.errno != errno.ENOTEMPTY:
                raise
            raise S3Error("BucketNotEmpty", f"bucket {bucket.name} is not empty") from None
        await self._files.sync_names()


def replaced(name: str) -> S3Error:
    """Return the error for a bucket whose name has passed to another directory."""
    return S3Error("ServiceUnavailable", f"bucket {name} was just replaced; try again")


def _settings(access: Namespace, name: str) -> s3.Bucket:
    return next((b for b in access.buckets if b.name == name), s3.Bucket(name=name))


def is_bucket_name(name: str) -> bool:
    """Return whether a top-level directory with this name is automatically a bucket."""
    return (
        bool(_ADDRESSABLE.fullmatch(name))
        and name[0] != "."
        and not keys.is_reserved(name.encode())
    )
