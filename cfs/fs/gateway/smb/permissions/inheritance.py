"""Decides which POSIX permissions an inode has from its directory.

A Windows client passes a folder's change on by replacing the entries that are marked as inherited,
and skips the files that are protected. POSIX records neither, so both are inferred by comparing the
inode's ACL with the directory's present and former default ACLs. In a doubtful case a grant counts
as inherited and a denial does not, so that the next change leaves less access.

An inode is protected if it locks out a reader whom the directory passes on. Less write access does
not protect it: `cp`, `tar` and `rsync` create most files that way.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from cfs.core.api.meta import Attr
from cfs.core.meta import acl
from cfs.core.meta.access import READ
from cfs.core.meta.acl import Acl
from cfs.fs.gateway.smb.permissions.former_defaults import FormerDefault
from cfs.fs.gateway.smb.permissions.translation import MARK

Row = tuple[int, int, int]
"""An entry of a POSIX ACL, as `acl.to_rows` returns it."""


class Origin(NamedTuple):
    """How an inode's POSIX permissions relate to its directory. By default, they are its own."""

    protected: bool = False
    inherits: bool = False
    """Whether the owner, the group and the others have their permissions from the directory."""
    grants: frozenset[Row] = frozenset()
    """The named entries whose permissions are inherited."""
    denials: frozenset[Row] = frozenset()
    """Those of them that also withhold the other permissions because the directory did."""


def origin_of(attr: Attr, parent: Attr, former: Sequence[FormerDefault]) -> Origin:
    """Compare an inode that has no descriptor in effect with its directory."""
    access, present = acl.of_mode(attr.mode, attr.acl), default_of(parent)
    # An inode that has had a descriptor may have received a change after its creation.
    set_ns = attr.ctime_ns if MARK in access.users else attr.btime_ns
    sources = [present, *(one.acl for one in former if set_ns <= one.until_ns)]
    own = [access, *([acl.decode(attr.default_acl)] if attr.default_acl else [])]
    if not any(all(_keeps_readers(attr, one, source) for one in own) for source in sources):
        return Origin(protected=True)
    if not parent.default_acl:
        return Origin()
    named = {(tag, number) for tag, _, number in _rows([present, *(one.acl for one in former)])}
    grants = frozenset(row for row in _rows(own) if (row[0], row[2]) in named)
    return Origin(inherits=True, grants=grants, denials=_rows(sources))


def default_of(directory: Attr) -> Acl:
    """Return a directory's default ACL, or else what its mode and the usual umask pass on."""
    if directory.default_acl:
        return acl.decode(directory.default_acl)
    access = acl.of_mode(directory.mode, directory.acl)
    return Acl(owner=7, group=access.group & access.bits >> 3 & 5, other=access.other & 5)


def _keeps_readers(attr: Attr, own: Acl, source: Acl) -> bool:
    """Return whether an inode's ACL admits all readers of a default ACL, except users it names."""
    if source.other & READ and not own.other & READ:
        return False
    if not source.bits & stat.S_IRGRP:
        return True
    if not own.bits & stat.S_IRGRP or source.group & READ & ~own.group:
        return False
    users, groups = {attr.uid, *dict(own.users)}, dict(own.groups)
    groups[attr.gid] = groups.get(attr.gid, 0) | own.group
    return all(
        uid in users or own.other & READ for uid, bits in source.users if bits & READ
    ) and all(groups.get(gid, own.other) & READ for gid, bits in source.groups if bits & READ)


def _rows(acls: Iterable[Acl]) -> frozenset[Row]:
    return frozenset(row for one in acls for row in acl.to_rows(one))
