"""Lets a returning client store the changes that it had accepted before it lost its WRITE leases.

A quota reservation ends with its lease, and a new limit takes effect without a silent client. The
quota may therefore be full when that client returns. There is one rule for all such cases: the
commits and queued operations of a session that has lost a WRITE lease may exceed any cap.

The shard cannot tell whether the client had really accepted them, so it counts each domain's excess
and bounds it. All sessions share that *credit*, which is restored only when the domain is within
its share of the limit again. A session whose loss precedes the domain's first limit has a larger
one, which is never restored: it may have moved or extended a file of any size, and it could have
stored as much before the limit. `usage_changes` enforces the bounds.

A quota tree that is newer than the loss also lets queued renames and links of files cross its
boundary.
"""

from __future__ import annotations

import stat

from msgspec.structs import replace

from cfs.core.api.quota import TREE, Domain
from cfs.core.kv import prefix_end
from cfs.core.meta import keys, quota, volumes
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import SESSION, Credit, Inode, Usage


def of_new_limit(draft: Draft) -> Credit | None:
    """Return the credit of a domain that has just got its first limit."""
    rows = draft.scan(keys.session(0), prefix_end(b"s"))
    if not any(SESSION.decode(value).first_loss for _, value in rows):
        return None
    return Credit(version=draft.state.limits)


def change_tree(draft: Draft, ino: int, old_parent: Inode | None, new_parent: Inode) -> bool:
    """Put a file into the tree of its new name if its client could not know of the boundary.

    Returns whether the rename, or the link if there is no `old_parent`, may go on.
    """
    first_loss = draft.usage_changes.first_loss
    inode = draft.inode(ino)
    if not first_loss or stat.S_ISDIR(inode.mode):
        return False
    sources = (inode, old_parent or inode)
    trees = {one.project for one in (*sources, new_parent)}
    usages = (draft.usage_changes.usage(Domain(TREE, tree)) for tree in trees if tree)
    if len(trees) == 1 or not all(_is_newer(usage, first_loss) for usage in usages):
        return False
    for source in sources:
        volumes.check_same(source, new_parent, ino)
    has_other_names = old_parent is None or inode.nlink > 1
    if not (has_other_names and inode.project):
        draft.set_inode(ino, replace(inode, project=new_parent.project))
    return True


def _is_newer(tree: Usage, first_loss: int) -> bool:
    """Return whether a tree has no limit yet, or has got it after a session's loss."""
    is_later = tree.credit is not None and first_loss <= tree.credit.version
    return is_later or not quota.is_limited(tree)
