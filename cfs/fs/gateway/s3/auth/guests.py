"""Limits on a guest: a caller whom an ACL, a public policy or `--public` lets into a bucket.

A guest borrows a sponsor's credentials to pass the permissions that S3 itself has set. Permissions
set on a mount still apply, so `chmod` closes a file or a directory to guests.
"""

from __future__ import annotations

import stat

from cfs.core.api.meta import Attr, Caller
from cfs.core.meta.access import READ, SEARCH, WRITE, permits
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.objects import keys
from cfs.fs.gateway.s3.objects.listing import Lister, Page, Wish
from cfs.fs.gateway.s3.objects.tree import ITSELF, Bucket, Tree
from cfs.fs.gateway.s3.objects.walk import LAST


async def may_reach(tree: Tree, bucket: Admitted, key: bytes, guest: Caller) -> bool:
    """Tell whether the guest may search every directory between the bucket and a key."""
    return all(permits(one, guest, SEARCH) for one in await _directories(tree, bucket, key))


async def may_write(tree: Tree, bucket: Admitted, key: bytes, guest: Caller) -> bool:
    """Tell whether a key lies in a directory that the bucket's owner can share with the guest."""
    found = await _directories(tree, bucket, key)
    last = found[-1] if found else bucket.attr
    shared = last.uid == bucket.attr.uid or permits(last, guest, WRITE)
    sticky = last.mode & stat.S_ISVTX
    return shared and not sticky and all(permits(one, guest, SEARCH) for one in found)


async def page(tree: Tree, lister: Lister, bucket: Admitted, wish: Wish) -> Page:
    """Return a page of a listing without the keys in directories that the guest may not read."""
    guest = bucket.guest
    if guest is None:
        return await lister.page(bucket, wish)
    known: dict[bytes, bytes] = {}

    async def closed(key: bytes) -> bytes:
        """Return the prefix of the outermost closed directory above a key; empty if none."""
        parent = key[: key.removesuffix(b"/").rfind(b"/") + 1]
        if parent not in known:
            above = await _directories(tree, bucket, parent[: keys.KEY_BYTES_MAX])
            opens = [permits(one, guest, READ | SEARCH) for one in above]
            depth = 0 if all(opens) else opens.index(False) + 1
            known[parent] = b"".join(name + b"/" for name in parent.split(b"/")[:depth])
        return known[parent]

    shown = Page([], [], b"")
    while True:
        most = wish.most - len(shown.entries) - len(shown.common)
        found = await lister.page(bucket, wish._replace(most=most))
        shown.entries.extend([entry for entry in found.entries if not await closed(entry.key)])
        shown.common.extend([prefix for prefix in found.common if not await closed(prefix)])
        hidden = await closed(found.last)
        if not hidden:
            return shown._replace(last=found.last)
        # The continuation token would reveal a hidden key, so the page goes on behind them.
        wish = wish._replace(after=hidden + LAST, going_on=True)


async def _directories(tree: Tree, bucket: Admitted, key: bytes) -> list[Attr]:
    """Return the existing directories on the path of a key, below the bucket's own."""
    if not key:
        return []
    return (await tree.route(Bucket(bucket.name, bucket.ino, ITSELF), key)).directories[1:]
