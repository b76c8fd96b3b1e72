"""Extended attributes that mark an empty directory as an S3 object or a mere prefix.

An empty directory without a mark is an object whose key ends with `/`. The attribute `FOLDER` marks
a directory that is only a prefix, and its value says whether the gateway may remove it:

    a fingerprint   the gateway made it for a key, and removes it with the last key in it, unless
                    its owner, group, mode or ACLs have changed since
    `1`             the same without a fingerprint, as earlier releases write it
    `emptied`       S3 deleted its last file or its folder object: it stays, but is not listed

`KEPT` marks a directory that was an object when S3 stored a key in it. It is one again afterwards.
"""

from __future__ import annotations

import hashlib

from cfs.core.api.meta import Attr
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects.metadata import FOLDER

KEPT = b"user.s3.kept"
_EMPTIED = b"emptied"
_WITHOUT_FINGERPRINT = b"1"


async def is_prefix(files: Files, ino: int) -> bool:
    """Return whether a directory is only a key prefix, and not an S3 object even when empty."""
    return FOLDER in await files.listxattr(ino)


async def is_disposable(files: Files, attr: Attr) -> bool:
    """Return whether removing a directory would lose no user-set ownership or permissions."""
    mark = await files.find_xattr(attr.ino, FOLDER)
    if mark == _WITHOUT_FINGERPRINT:
        return attr.mode & 0o1777 == 0o755 and not attr.acl
    return mark == _fingerprint(attr)


async def mark_made(files: Files, attr: Attr) -> None:
    """Mark a directory as created by the gateway, so that it is removed with its last key."""
    await files.setxattr(attr.ino, FOLDER, _fingerprint(attr))


async def mark_kept(files: Files, attr: Attr) -> None:
    """Mark an empty directory as an S3 object before a key is stored in it."""
    if not attr.size and not await _is_marked(files, attr):
        await files.setxattr(attr.ino, KEPT, b"1")


async def mark_emptied(files: Files, attr: Attr) -> None:
    """Mark a directory emptied by an S3 delete, so that it is not listed as a folder object."""
    if not await _is_marked(files, attr):
        await files.setxattr(attr.ino, FOLDER, _EMPTIED)


async def mark_deleted(files: Files, ino: int) -> None:
    """Turn a folder object whose directory has to stay into a mere prefix."""
    await files.setxattr(ino, FOLDER, _EMPTIED)


async def _is_marked(files: Files, attr: Attr) -> bool:
    return not {FOLDER, KEPT}.isdisjoint(await files.listxattr(attr.ino))


def _fingerprint(attr: Attr) -> bytes:
    rights = b"%o %d %d %d " % (attr.mode, attr.uid, attr.gid, len(attr.acl))
    return hashlib.sha256(rights + attr.acl + attr.default_acl).hexdigest()[:16].encode()
