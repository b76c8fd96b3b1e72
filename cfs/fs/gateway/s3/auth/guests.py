"""Restricts S3 requesters (guests) whose access rests only on an ACL or on public access.

Public access comes from a public policy or a public bucket.

A guest borrows a sponsor's credentials to pass the permissions that S3 itself has set. Permissions
set on a mount still apply, so `chmod` closes a file or a directory to guests.
"""

from __future__ import annotations

import errno
from dataclasses import replace

from cfs.core.errors import suppress_errno
from cfs.fs.gateway.s3.objects.tree import GATEWAY, Bucket, Tree


async def may_pass(tree: Tree, bucket: Bucket, key: bytes, *, writes: bool = False) -> bool:
    """Return whether a bucket's guest may reach the directory of a key, or write in it.

    This only chooses the credentials. The request checks again in the directories that it uses.
    """
    with suppress_errno(errno.EACCES):
        route = await tree.route(replace(bucket, principal=GATEWAY), key or b"key")
        bucket.check_guest(route, writes=writes)
        return True
    return False
