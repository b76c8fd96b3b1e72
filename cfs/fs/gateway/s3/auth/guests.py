"""Restricts S3 requesters (guests) whose access rests only on an ACL or on public access.

Public access comes from a public policy or a public bucket.

A guest borrows a sponsor's credentials to pass the permissions that S3 itself has set. Permissions
set on a mount still apply, so `chmod` closes a file or a directory to guests.
"""

from __future__ import annotations

import stat

from cfs.core.api.meta import Attr, Caller
from cfs.core.meta.access import READ, SEARCH, WRITE, permits
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.listing import Lister, ListQuery, Page
from cfs.fs.gateway.s3.objects.tree import GATEWAY, Bucket, Tree
from cfs.fs.gateway.s3.objects.walk import LAST


async def may_reach(tree: Tree, bucket: Admitted, key: bytes, guest: Caller) -> bool:
    """Return whether an S3 requester has search permission on all directories above an object.

    Only directories within the bucket are checked.
    """
    return all(
        permits(directory, guest, SEARCH) for directory in await _directories(tree, bucket, key)
    )


async def may_write(tree: Tree, bucket: Admitted, key: bytes, guest: Caller) -> bool:
    """Return whether an S3 ACL or policy grant extends to writing in an object's directory.

    The grantee then writes as the bucket's owner.
    """
    directories = await _directories(tree, bucket, key)
    last = directories[-1] if directories else bucket.attr
    shared = last.uid == bucket.attr.uid or permits(last, guest, WRITE)
    sticky = last.mode & stat.S_ISVTX
    return (
        shared
        and not sticky
        and all(permits(directory, guest, SEARCH) for directory in directories)
    )


async def page(tree: Tree, lister: Lister, bucket: Admitted, query: ListQuery) -> Page:
    """Return a page of an S3 listing without keys in directories that the requester cannot read."""
    guest = bucket.guest
    if guest is None:
        return await lister.page(bucket, query)
    cache: dict[bytes, bytes] = {}

    async def closed(key: bytes) -> bytes:
        """Return the prefix of the outermost unreadable directory above an S3 object key.

        Empty if none.
        """
        parent = key[: key.removesuffix(b"/").rfind(b"/") + 1]
        if parent not in cache:
            above = await _directories(tree, bucket, parent[: keys.KEY_BYTES_MAX])
            opens = [permits(directory, guest, READ | SEARCH) for directory in above]
            depth = 0 if all(opens) else opens.index(False) + 1
            cache[parent] = b"".join(name + b"/" for name in parent.split(b"/")[:depth])
        return cache[parent]

    visible = Page([], [], b"")
    while True:
        limit = query.limit - len(visible.entries) - len(visible.common)
        batch = await lister.page(bucket, query._replace(limit=limit))
        visible.entries.extend([entry for entry in batch.entries if not await closed(entry.key)])
        visible.common.extend([prefix for prefix in batch.common if not await closed(prefix)])
        hidden = await closed(batch.last)
        if not hidden:
            return visible._replace(last=batch.last)
        # The continuation token would reveal a hidden key, so the page continues past them.
        query = query._replace(after=hidden + LAST, continued=True)


async def _directories(tree: Tree, bucket: Admitted, key: bytes) -> list[Attr]:
    """Return the existing directories on the path of an object key, below the bucket's own."""
    if not key:
        return []
    return (await tree.route(Bucket(bucket.name, bucket.ino, GATEWAY), key)).directories[1:]
