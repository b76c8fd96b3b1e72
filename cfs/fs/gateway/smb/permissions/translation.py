"""Derives POSIX permissions from Windows permissions.

Windows reads a list in order, and adds up the entries of all of a user's groups. POSIX picks one
class of entries, and has no denials. No POSIX ACL is exact, so there are two:

* The *floor* grants a permission only if Windows grants it to every user that the entry could
  match, whatever other groups that user is in. It is stored, and mounts, NFS and S3 enforce it.
* The *ceiling* admits every user whom Windows might. Only Samba's mount shows it, so that the
  kernel leaves the decision to Samba.
"""

from __future__ import annotations

import stat
from collections.abc import Iterator, Mapping, Sequence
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
    TO_BOTH,
    WRITE_DATA,
    Ace,
)
from cfs.fs.gateway.smb.permissions.trustees import GROUP_KINDS, USER_KINDS, Kind, Trustee

MARK = (0, 0)
"""The entry `user:root:---`, which every floor has, so that an inode's attributes reveal it."""
_READ, _WRITE, _ALL = 4, 2, 7
_NEEDS = {_READ: READ_DATA, _WRITE: WRITE_DATA | APPEND_DATA, 1: EXECUTE}
_CONTENTS = READ_DATA | WRITE_DATA | APPEND_DATA | EXECUTE | DELETE_CHILD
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

    def __init__(self, attr: Attr, entries: Sequence[Ace], trustees: Mapping[str, Trustee]) -> None:
        self._attr = attr
        self._own: list[_Rule] = []
        self._passed_on: list[_Rule] = []
        """The denials that any descendant inherits, and the grants that all of them do."""
        for sid, rights, flags, allows in entries:
            trustee = trustees[sid]
            if not flags & INHERIT_ONLY:
                own = Trustee(Kind.USER, attr.uid) if trustee.kind == Kind.OWNER else trustee
                self._own.append(_Rule(own, rights, allows))
            if flags & (TO_BOTH | ONE_LEVEL) == TO_BOTH if allows else flags & TO_BOTH:
                if trustee.kind == Kind.CREATOR_GROUP:
                    trustee = Trustee(Kind.GROUP, _CREATORS_GROUP)
                self._passed_on.append(_Rule(trustee, rights, allows))

    @property
    def names_groups(self) -> bool:
        """Whether a user's access can depend on the user's groups."""
        return bool(_named(self._own, GROUP_KINDS))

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
        """Return the access ACL that Samba's mount shows.

        Samba does not check the directories of a path, so only this ACL keeps a user who has no
        access to a directory's contents from reaching the files below it.
        """
        wanted = _CONTENTS if stat.S_ISDIR(self._attr.mode) else descriptors.FULL_CONTROL
        rules = [r for r in self._own if r.rights & wanted and r.trustee.kind != Kind.UNKNOWN]
        gids, users = _named(rules, GROUP_KINDS), []

        def admits(among: Sequence[_Rule], uid: int | None, *groups: int) -> int:
            subject = _Subject(uid, frozenset(groups), in_other_groups=False)
            return _ALL if _granted(among, subject) & wanted else 0

        for uid in _named(rules, USER_KINDS):
            own = [r for r in rules if r.trustee.kind in USER_KINDS and r.trustee.id == uid]
            if admits(own, uid):
                users.append((uid, _ALL))
            elif not admits([r for r in rules if r.allows or r in own], uid, *gids):
                users.append((uid, 0))
        if len(users) + len(gids) + 4 > acl.ENTRIES_MAX:
            return Acl(owner=_ALL, group=_ALL, other=_ALL, mask=_ALL)
        return Acl(
            owner=_ALL,
            group=admits(rules, None, self._attr.gid),
            other=admits(rules, None),
            mask=_ALL,
            users=tuple(users),
            groups=tuple((gid, admits(rules, None, gid)) for gid in gids),
        )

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
        subjects = [_Subject(uid) for uid in _named(self._own, USER_KINDS) if uid != self._attr.uid]
        subjects += [_Subject(gids=frozenset({gid})) for gid in _named(self._own, GROUP_KINDS)]
        for subject in (*subjects, _Subject(in_other_groups=False)):
            rights = _granted(self._own, subject)
            if _bits(rights) & _WRITE and not rights & DELETE_CHILD:
                yield subject


def _floor(
    rules: Sequence[_Rule],
    owner: int,
    gid: int,
    unnamed: set[int],
    first: tuple[tuple[int, int], ...],
) -> Acl:
    def of_group(number: int) -> int:
        return _bits(_granted(rules, _Subject(gids=frozenset({number}))))

    # An entry for a user who may only delete or administer would hide that of the user's group.
    naming = [rule for rule in rules if rule.rights & _CONTENTS or not rule.allows]
    uids = (uid for uid in _named(naming, USER_KINDS) if uid not in unnamed)
    users = (*first, *((uid, _bits(_granted(rules, _Subject(uid)))) for uid in uids))
    groups = tuple((one, of_group(one)) for one in _named(naming, GROUP_KINDS) if one != gid)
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


def _named(rules: Sequence[_Rule], kinds: frozenset[Kind]) -> list[int]:
    return sorted({rule.trustee.id for rule in rules if rule.trustee.kind in kinds})


def _granted(rules: Sequence[_Rule], subject: _Subject) -> int:
    """Return the rights that Windows grants to all users who fit a subject."""
    granted = denied = 0
    for (kind, number), rights, allows in rules:
        applies = (
            kind == Kind.EVERYONE
            or (kind in USER_KINDS and number == subject.uid)
            or (kind in GROUP_KINDS and number in subject.gids)
        )
        if allows:
            granted |= rights & ~denied if applies else 0
        elif applies or kind == Kind.UNKNOWN or (kind in GROUP_KINDS and subject.in_other_groups):
            denied |= rights
    return granted


def _bits(rights: int) -> int:
    return sum(bit for bit, needed in _NEEDS.items() if rights & needed == needed)
