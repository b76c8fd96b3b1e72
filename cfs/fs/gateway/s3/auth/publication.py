"""Keeps a deleted bucket's public access from passing to a new bucket of the same name.

It ties `cfs s3 bucket set --public` to one directory.

The cluster's table knows a bucket only by its name. The volume's root therefore notes which
directory was published; another directory that later gets the name is not public.

    trusted.s3.public.NAME    the inode number in decimal

Without the attribute the name is public whatever directory has it: the bucket did not exist yet, or
an older release published it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.auth.namespace import Namespace

_PREFIX = b"trusted.s3.public."
_NAME_BYTES_MAX = 200
"""Longest bucket name used verbatim in an xattr name; longer ones use their SHA-256."""


async def is_published(files: Files, access: Namespace, name: str, ino: int) -> bool:
    """Return whether an administrator has made this directory public under this bucket name."""
    if not any(bucket.public and bucket.name == name for bucket in access.buckets):
        return False
    return await files.find_xattr(access.root, _attribute(name)) in {None, b"%d" % ino}


async def bind(files: Files, root: int, name: str, ino: int) -> None:
    """Tie a bucket name's public access to one directory; durable on return."""
    await files.setxattr(root, _attribute(name), b"%d" % ino)
    await files.sync_names()


async def unbind_others(files: Files, root: int, names: Iterable[str]) -> None:
    """Remove the public-access records of all buckets except those named."""
    kept = set(map(_attribute, names))
    for attribute in await files.listxattr(root):
        if attribute.startswith(_PREFIX) and attribute not in kept:
            await files.removexattr(root, attribute)


def _attribute(name: str) -> bytes:
    plain = name.encode()
    if len(plain) > _NAME_BYTES_MAX:
        plain = hashlib.sha256(plain).hexdigest().encode()
    return _PREFIX + plain
