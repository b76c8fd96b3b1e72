"""Lets a returning client store the changes that it had accepted before it lost its WRITE leases.

A quota reservation ends with its lease, and a new limit takes effect without a silent client. The
quota may therefore be full when that client returns. Its commits and queued operations may then
exceed the cap by the domain's *credit*, which has three sources:

* the reservations that were revoked, up to the cap and to `BYTES_MAX`;
* `BYTES_MAX` and `INODES_MAX` once, if the domain gets its first limit after the client's loss.
  The shard cannot know what was accepted, but nothing had limited the client until then.
* what the earlier domains of a lost file allowed, up to `BYTES_MAX`, if `chown` moves the file.

All follow from the shard's own records, and not from a client's claims. All sessions share the
credit, and using it reduces it. A domain above its cap gets no reservation, and so no more credit.

A quota tree that is newer than the loss also lets queued renames and links of files cross its
boundary.
"""

from __future__ import annotations

import stat

from msgspec.structs import replace

from cfs.core.api.quota import TREE, UNLIMITED, Domain
from cfs.core.kv import prefix_end
from cfs.core.meta import keys, lost_delegations, quota, volumes
from cfs.core.meta.draft import Draft
from cfs.core.meta.records import SESSION, Credit, Inode, Usage

BYTES_MAX = 256 << 20
"""The most bytes from each source, which is four times a client's dirty data."""
INODES_MAX = 8192
"""Four times the operations that a client queues."""


def add_reservation(draft: Draft, inode: Inode) -> None:
    """Add the reservation of a file whose lease is being revoked to the credit of its domains."""
    for domain, held in quota.reserved(inode).items():
        usage = draft.usage_changes.usage(domain)
        if quota.is_limited(usage):
            before = usage.credit or Credit()
            most = BYTES_MAX if usage.cap_bytes == UNLIMITED else min(BYTES_MAX, usage.cap_bytes)
            after = replace(before, revoked=max(before.revoked, min(most, before.revoked + held)))
            draft.usage_changes.set_usage(domain, replace(usage, credit=after))


def follow_owner(draft: Draft, ino: int, before: Inode) -> None:
    """Grant credit to the new user and group of a file whose writer has lost its lease.

    That client's writes were limited only by the file's earlier domains. The change of the owner
    must have been committed.
    """
    after, changes = draft.inode(ino), draft.usage_changes
    earlier = quota.domains(before)
    joined = [domain for domain in quota.domains(after) if domain not in earlier]
    if not (joined and stat.S_ISREG(after.mode) and lost_delegations.is_awaited(draft, ino, after)):
        return
    limited = [usage for usage in map(changes.usage, earlier) if usage.cap_bytes != UNLIMITED]
    allowed = (usage.credit or Credit() for usage in limited)
    size = min((credit.revoked + credit.bytes for credit in allowed), default=BYTES_MAX)
    for domain in joined:
        usage = changes.usage(domain)
        if size and usage.cap_bytes != UNLIMITED and quota.remaining(usage)[0] >= 0:
            old = usage.credit or Credit()
            new = replace(old, revoked=min(BYTES_MAX, old.revoked + size))
            changes.set_usage(domain, replace(usage, credit=new))


def of_new_limit(draft: Draft) -> Credit | None:
    """Return the credit of a domain that has just got its first limit."""
    rows = draft.scan(keys.session(0), prefix_end(b"s"))
    if not any(SESSION.decode(value).first_loss for _, value in rows):
        return None
    return Credit(version=draft.state.limits, bytes=BYTES_MAX, inodes=INODES_MAX)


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
