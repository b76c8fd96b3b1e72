"""Derives POSIX permissions from Windows permissions, and the reverse.

Windows reads a list in order, and adds up the entries of all of a user's groups. POSIX picks one
class of entries, and has no denials. No POSIX ACL is exact, so there are two:

* The *floor* grants a permission only if Windows grants it to every user that the entry could
  match, whatever other groups that user is in. It is stored, and mounts, NFS and S3 enforce it.
* The *ceiling* admits every user whom Windows might. Only Samba's mount shows it, so that the
  kernel leaves the decision to Samba.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from cfs.core.api.meta import Attr
from cfs.core.meta import acl
from cfs.core.meta.acl import Acl
from cfs.fs.gateway.smb.permissions import descriptors
from cfs.fs.gateway.smb.permissions.descriptors import (
    APPEND_DATA,
    DELETE,
    DELETE_CHILD,
    EXECUTE,
    INHERIT_ONLY,
    ONE_LEVEL,
    READ_DATA,
    TO_DIRECTORIES,
    TO_FILES,
    WRITE_DATA,
    Entry,
)
from cfs.fs.gateway.smb.permissions.trustees import Kind, Trustee, Trustees

MARK = (0, 0)
"""The entry `user:root:---`, which every floor has, so that an inode's attributes reveal it."""
_READ, _WRITE, _ALL = 4, 2, 7
_NEEDS = {_READ: READ_DATA, _WRITE: WRITE_DATA | APPEND_DATA, 1: EXECUTE}
_GIVES = {_READ: descriptors.READ_ALL, _WRITE: descriptors.WRITE_ALL, 1: descriptors.EXECUTE_ALL}
_TO_BOTH = TO_FILES | TO_DIRECTORIES
_USERS, _GROUPS = {Kind.USER, Kind.ACCOUNT}, {Kind.GROUP, Kind.ACCOUNT}
_CREATORS_GROUP = -2
"""Stands for the group of a future file."""


class _Rule(NamedTuple):
    trustee: Trustee
    rights: int
    allows: bool


class _Subject(NamedTuple):
    """The users that an entry of a POSIX ACL matches."""

    uid: int | None = None
    gids: frozenset[int] = frozenset()
    in_other_groups: bool = True


class Permissions:
    """The entries of an inode's descriptor, with their SIDs mapped."""

    def __init__(
        self, attr: Attr, entries: Sequence[Entry], trustees: Mapping[str, Trustee]
    ) -> None:
        self._attr = attr
        self._own: list[_Rule] = []
        self._passed_on: list[_Rule] = []
        """The denials that any descendant inherits, and the grants that all of them do."""
        for sid, rights, flags, allows in entries:
            trustee = trustees[sid]
            if not flags & INHERIT_ONLY:
                own = Trustee(Kind.USER, attr.uid) if trustee.kind == Kind.OWNER else trustee
                self._own.append(_Rule(own, rights, allows))
            if flags & (_TO_BOTH | ONE_LEVEL) == _TO_BOTH if allows else flags & _TO_BOTH:
                if trustee.kind == Kind.CREATOR_GROUP:
                    trustee = Trustee(Kind.GROUP, _CREATORS_GROUP)
                self._passed_on.append(_Rule(trustee, rights, allows))

    @property
    def names_groups(self) -> bool:
        """Whether a user's access can depend on the user's groups."""
        return bool(_named(self._own, _GROUPS))

    def floor(self, owners_groups: frozenset[int] | None) -> Acl:
        """Return the access ACL to store. `owners_groups` is None if they are unknown."""
        attr = self._attr
        owner = _Subject(attr.uid, owners_groups or frozenset(), owners_groups is None)
        bits = _bits(_granted(self._own, owner))
        return _floor(self._own, bits, attr.gid, {0, attr.uid}, (MARK,))

    def default_floor(self) -> Acl:
        """Return the default ACL, for files that are created without Samba."""
        return _floor(self._passed_on, _ALL, _CREATORS_GROUP, {0}, ())

    def ceiling(self) -> Acl:
        """Return the access ACL that Samba's mount shows."""
        grants = [rule for rule in self._own if rule.allows]
        users, groups = (tuple((n, _ALL) for n in _named(grants, of)) for of in (_USERS, _GROUPS))
        everyone = any(rule.trustee.kind == Kind.EVERYONE for rule in grants)
        if everyone or len(users) + len(groups) + 4 > acl.ENTRIES_MAX:
            return Acl(owner=_ALL, group=_ALL, other=_ALL, mask=_ALL)
        return Acl(owner=_ALL, group=0, other=0, mask=_ALL, users=users, groups=groups)

    @property
    def limits_deletion(self) -> bool:
        """Whether the floor lets a user write to this directory who may not delete every child."""
        return next(self._writers(), None) is not None

    def needs_sticky_bit(self, child: Permissions | None = None) -> bool:
        """Return whether the floor would let a user delete a child that Windows protects.

        Without `child`, that is one that has only inherited permissions.
        """
        # A denial can name a user whom this directory knows only as a member of a group.
        rules = [
            rule if rule.allows else rule._replace(trustee=Trustee(Kind.UNKNOWN))
            for rule in (self._passed_on if child is None else child._own)  # noqa: SLF001
        ]
        return any(not _granted(rules, writer) & DELETE for writer in self._writers())

    def _writers(self) -> Iterator[_Subject]:
        subjects = [_Subject(uid) for uid in _named(self._own, _USERS) if uid != self._attr.uid]
        subjects += [_Subject(gids=frozenset({gid})) for gid in _named(self._own, _GROUPS)]
        for subject in (*subjects, _Subject(in_other_groups=False)):
            rights = _granted(self._own, subject)
            if _bits(rights) & _WRITE and not rights & DELETE_CHILD:
                yield subject


def from_posix(attr: Attr, trustees: Trustees, *, with_default: bool) -> list[Entry]:
    """Return the Windows permissions that show an inode's mode and ACLs.

    Only the owner may change them, and the right to delete is left to the parent directory.
    """
    access = acl.of_mode(attr.mode, attr.acl)
    is_directory = stat.S_ISDIR(attr.mode)
    owner, group = trustees.user_sid(attr.uid), trustees.group_sid(attr.gid)
    deletes = DELETE_CHILD if is_directory and not attr.mode & stat.S_ISVTX else 0
    entries = _entries(access, owner, group, trustees, deletes)
    administers = descriptors.WRITE_DAC | descriptors.WRITE_OWNER
    if access.owner & _WRITE:
        administers |= DELETE_CHILD
    entries[0] = entries[0]._replace(rights=entries[0].rights | administers)
    if is_directory and with_default:
        bits = Acl(owner=_ALL, group=attr.mode >> 3 & 5, other=attr.mode & 5)
        default = acl.decode(attr.default_acl) if attr.default_acl else bits
        group = group if attr.mode & stat.S_ISGID else descriptors.CREATOR_GROUP
        passed_on = _entries(default, descriptors.CREATOR_OWNER, group, trustees, DELETE_CHILD)
        if default.owner == _ALL:
            passed_on[0] = passed_on[0]._replace(rights=descriptors.FULL_CONTROL)
        entries += [entry._replace(flags=_TO_BOTH | INHERIT_ONLY) for entry in passed_on]
    return entries


def inherited_deletion(parent: Iterable[Entry], owner: str, *, is_directory: bool) -> list[Entry]:
    """Return what a directory's entries say about deleting a child without a descriptor."""
    flag = TO_DIRECTORIES if is_directory else TO_FILES
    return [
        Entry(owner if sid == descriptors.CREATOR_OWNER else sid, DELETE, 0, allows)
        for sid, rights, flags, allows in parent
        if sid and flags & flag and rights & DELETE
    ]


def _entries(source: Acl, owner: str, group: str, trustees: Trustees, deletes: int) -> list[Entry]:
    mask = _ALL if source.mask is None else source.mask
    rows = [(trustees.user_sid(uid), bits & mask) for uid, bits in source.users]
    rows += [(group, source.group & mask)]
    rows += [(trustees.group_sid(gid), bits & mask) for gid, bits in source.groups]
    rows += [(descriptors.EVERYONE, source.other)]
    entries = []
    for sid, bits in [(owner, source.owner), *(row for row in rows if row[1])]:
        rights = deletes if bits & _WRITE else 0
        for bit, given in _GIVES.items():
            rights |= given if bits & bit else 0
        entries.append(Entry(sid, rights))
    return entries


def _floor(
    rules: Sequence[_Rule],
    owner: int,
    gid: int,
    unnamed: set[int],
    first: tuple[tuple[int, int], ...],
) -> Acl:
    def of_group(number: int) -> int:
        return _bits(_granted(rules, _Subject(gids=frozenset({number}))))

    uids = (uid for uid in _named(rules, _USERS) if uid not in unnamed)
    users = (*first, *((uid, _bits(_granted(rules, _Subject(uid)))) for uid in uids))
    groups = tuple((one, of_group(one)) for one in _named(rules, _GROUPS) if one != gid)
    mask = of_group(gid)
    for _, bits in users + groups:
        mask |= bits
    return Acl(
        owner=owner,
        group=of_group(gid),
        other=_bits(_granted(rules, _Subject(in_other_groups=False))),
        mask=mask or _READ,  # with an empty mask, Linux would ignore the entries
        users=users,
        groups=groups,
    )


def _named(rules: Sequence[_Rule], kinds: set[Kind]) -> list[int]:
    return sorted({rule.trustee.id for rule in rules if rule.trustee.kind in kinds})


def _granted(rules: Sequence[_Rule], subject: _Subject) -> int:
    """Return the rights that Windows grants to all users who fit a subject."""
    granted = denied = 0
    for (kind, number), rights, allows in rules:
        applies = (
            kind == Kind.EVERYONE
            or (kind in _USERS and number == subject.uid)
            or (kind in _GROUPS and number in subject.gids)
        )
        if allows:
            granted |= rights & ~denied if applies else 0
        elif applies or kind == Kind.UNKNOWN or (kind in _GROUPS and subject.in_other_groups):
            denied |= rights
    return granted


def _bits(rights: int) -> int:
    return sum(bit for bit, needed in _NEEDS.items() if rights & needed == needed)
