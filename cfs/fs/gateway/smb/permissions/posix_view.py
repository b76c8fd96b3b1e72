"""Shows POSIX permissions as Windows permissions that give every user the same access.

POSIX stops at the first class of entries that matches a user, whereas Windows adds all entries up.
So each entry also denies what it withholds and a later class would grant, in this order:

    denials for users, grants for users, grants for groups, denials for groups, Everyone

Windows expects all denials first, which this order departs from only if a group may do less than
the others. A client that sorts such a list takes access away, and never adds any.
"""

from __future__ import annotations

import enum
import stat
from collections.abc import Container, Iterable, Iterator
from functools import reduce
from operator import or_
from typing import NamedTuple

from cfs.core.api.meta import Attr
from cfs.core.meta import acl
from cfs.core.meta.access import READ, SEARCH, WRITE
from cfs.core.meta.acl import Acl
from cfs.fs.gateway.smb.permissions import descriptors
from cfs.fs.gateway.smb.permissions.descriptors import (
    ADMINISTER,
    DELETE,
    DELETE_CHILD,
    INHERIT_ONLY,
    INHERITED,
    INSPECT,
    TO_BOTH,
    Ace,
)
from cfs.fs.gateway.smb.permissions.inheritance import Origin, Row, default_of
from cfs.fs.gateway.smb.permissions.trustees import GROUP_KINDS, USER_KINDS, Trustees

_ALL = READ | WRITE | SEARCH
_GIVES = {READ: descriptors.READ_ALL, WRITE: descriptors.WRITE_ALL, SEARCH: descriptors.EXECUTE_ALL}


class _Rank(enum.IntEnum):
    USER_DENIAL = enum.auto()
    USER_GRANT = enum.auto()
    GROUP_GRANT = enum.auto()
    GROUP_DENIAL = enum.auto()
    LAST = enum.auto()


class _Holder(NamedTuple):
    """An entry of a POSIX ACL in Windows' terms."""

    sid: str
    rights: int
    row: Row | None = None
    """The entry, if it is a named one."""


class _Holders(NamedTuple):
    """The classes of a POSIX ACL. The owner is the first user."""

    users: list[_Holder]
    groups: list[_Holder]
    other: int


class PosixView:
    """The Windows permissions of an inode that has no descriptor in effect."""

    def __init__(self, attr: Attr, trustees: Trustees) -> None:
        self.origin = Origin()
        self.owner_deletes = False
        """Whether the POSIX permissions of the directory let the owner delete the inode."""
        self._attr = attr
        self._trustees = trustees
        self._is_directory = stat.S_ISDIR(attr.mode)
        self._owner, self._group = trustees.user_sid(attr.uid), trustees.group_sid(attr.gid)
        self._from_above: list[tuple[_Rank, Ace]] = []
        """The entries for the rights that POSIX lacks."""

    def inherit_deletion(self, parent: Iterable[Ace]) -> None:
        """Adopt what the directory's entries say about deleting the inode."""
        entries = self._received(parent, DELETE)
        self._adopt([e._replace(flags=0) for e in entries if not e.flags & INHERIT_ONLY])

    async def inherit_administration(self, parent: Iterable[Ace]) -> None:
        """Adopt what the directory's entries say about changing the permissions and the owner.

        A user gets those rights only for an inode that the user can read. Otherwise moving a file
        into a folder of one's own would open it. A file with further names must be writable too,
        because the user could not have replaced it.
        """
        want = READ | SEARCH if self._is_directory else READ | WRITE * (self._attr.nlink > 1)
        entries = self._received(parent, ADMINISTER)
        self._adopt([e for e in entries if not e.allows or await self._permits(e.sid, want)])

    def descriptor(self, *, with_default: bool) -> bytes:
        """Return the descriptor. Without `with_default`, it has no inheritable entries."""
        origin, ranked = self.origin, list(self._ranked(self._own(), 0))
        if with_default and self._is_directory:
            ranked += self._ranked(self._passed_on(), TO_BOTH | INHERIT_ONLY)
        for rank, entry in self._from_above:
            if with_default or not entry.flags & INHERIT_ONLY:
                flags = entry.flags * with_default | INHERITED * origin.inherits
                ranked.append((rank, entry._replace(flags=flags)))

        def position(item: tuple[_Rank, Ace]) -> tuple[bool, _Rank]:
            rank, entry = item
            return bool(entry.flags & INHERITED) or rank >= _Rank.GROUP_DENIAL, rank

        control = descriptors.PROTECTED * origin.protected
        control |= descriptors.AUTO_INHERITED * origin.inherits
        entries = [entry for _, entry in sorted(ranked, key=position)]
        return descriptors.encode(self._owner, self._group, entries, control)

    def _received(self, parent: Iterable[Ace], rights: int) -> Iterator[Ace]:
        """Yield the entries that the inode would inherit, limited to some rights."""
        creators = {descriptors.CREATOR_OWNER: self._owner, descriptors.CREATOR_GROUP: self._group}
        for sid, all_rights, flags, allows in descriptors.passed_on(
            parent, to_directory=self._is_directory
        ):
            if not all_rights & rights or (sid in creators and flags & INHERIT_ONLY):
                continue
            if not sid:  # a denial under an unknown condition overrides all later grants
                return
            kept = all_rights & (rights | INSPECT * allows)
            yield Ace(creators.get(sid, sid), kept, flags * (sid not in creators), allows)

    def _adopt(self, entries: Iterable[Ace]) -> None:
        rank = _Rank.USER_DENIAL
        for entry in entries:
            rank = _Rank.LAST if entry.allows else rank
            self._from_above.append((rank, entry))

    async def _permits(self, sid: str, want: int) -> bool:
        """Return whether a SID has all of `want`, whichever other groups its users are in.

        A member of a group who has a named entry is left to that entry's denial.
        """
        attr, (kind, number) = self._attr, self._trustees.guess(sid)
        own, is_user = _effective(acl.of_mode(attr.mode, attr.acl)), kind in USER_KINDS
        users = {**dict(reversed(own.users)), attr.uid: own.owner}
        if is_user and number in users:
            return users[number] & want == want
        groups = (attr.gid, own.group), *own.groups
        able = [gid for gid, bits in groups if bits & want == want]
        if (kind in GROUP_KINDS and number in able) or (
            own.other & want == want and len(able) == len(groups)
        ):
            return True
        gids = await self._trustees.groups_of(number) if is_user and able else None
        return not frozenset(able).isdisjoint(gids or ())

    def _own(self) -> _Holders:
        attr, is_directory = self._attr, self._is_directory
        access = acl.of_mode(attr.mode, attr.acl)
        deletes = DELETE_CHILD if is_directory and not attr.mode & stat.S_ISVTX else 0
        # Windows does not ask for the right to search a directory, so all others depend on it.
        holders = self._holders(access, self._owner, self._group, deletes, SEARCH * is_directory)
        # DELETE_CHILD means nothing for a file, but an open for full control asks for it.
        rights = _rights(access.owner, DELETE_CHILD) | ADMINISTER | DELETE * self.owner_deletes
        holders.users[0] = _Holder(self._owner, rights)
        return holders

    def _passed_on(self) -> _Holders:
        default = default_of(self._attr)
        group = self._group if self._attr.mode & stat.S_ISGID else descriptors.CREATOR_GROUP
        holders = self._holders(default, descriptors.CREATOR_OWNER, group, DELETE_CHILD, 0)
        if default.owner == _ALL:
            holders.users[0] = _Holder(descriptors.CREATOR_OWNER, descriptors.FULL_CONTROL)
        return holders

    def _holders(self, source: Acl, owner: str, group: str, deletes: int, needs: int) -> _Holders:
        def rights(bits: int) -> int:
            return _rights(bits, deletes) if bits & needs == needs else 0

        effective, trustees = _effective(source), self._trustees
        users = {owner: _Holder(owner, rights(effective.owner))}
        for (uid, bits), (_, stored) in zip(effective.users, source.users, strict=False):
            if uid:  # no entry restricts root
                sid = trustees.user_sid(uid)
                users.setdefault(sid, _Holder(sid, rights(bits), (acl.USER, stored, uid)))
        groups = [_Holder(group, rights(effective.group))]
        for (gid, bits), (_, stored) in zip(effective.groups, source.groups, strict=False):
            groups.append(_Holder(trustees.group_sid(gid), rights(bits), (acl.GROUP, stored, gid)))
        return _Holders(list(users.values()), groups, rights(effective.other))

    def _ranked(self, holders: _Holders, flags: int) -> Iterator[tuple[_Rank, Ace]]:
        """Yield the entries that stand for one POSIX ACL."""
        origin, (users, groups, other) = self.origin, holders

        def entry(one: _Holder, rights: int, rows: Container[Row], *, allows: bool) -> Ace:
            inherited = origin.inherits and (one.row is None or one.row in rows)
            return Ace(one.sid, rights, flags | INHERITED * inherited, allows)

        everyone = [_Holder(descriptors.EVERYONE, other)]
        classes = (_Rank.USER_GRANT, users), (_Rank.GROUP_GRANT, groups), (_Rank.LAST, everyone)
        explicit = 0
        for rank, members in classes:
            for one in (member for member in members if member.rights):
                yield rank, (grant := entry(one, one.rights, origin.grants, allows=True))
                explicit |= one.rights if members is groups and not grant.flags & INHERITED else 0
        later = reduce(or_, (group.rights for group in groups), other)
        for user in users:
            if denied := _withheld(user, later):
                denial = entry(user, denied, origin.denials, allows=False)
                # It has to stay in front of the explicit grants that it overrides.
                yield (
                    _Rank.USER_DENIAL,
                    denial._replace(flags=flags) if denied & explicit else denial,
                )
        for group in groups:
            granted = reduce(or_, (one.rights for one in groups if one.sid == group.sid))
            if denied := other & ~granted & ~INSPECT:
                yield _Rank.GROUP_DENIAL, entry(group, denied, origin.denials, allows=False)


def _withheld(user: _Holder, later: int) -> int:
    """Return the rights to deny a user, if the entries after the user's grant `later`."""
    if user.row is None:
        return later & ~user.rights & ~INSPECT
    if not user.row[1]:  # `user:bob:---` is meant to keep Bob out even if his group is added
        later |= _rights(_ALL, 0)
    denied = later & ~user.rights & ~INSPECT
    return denied and denied | ADMINISTER  # a group's full control must not let the user undo it


def _effective(source: Acl) -> Acl:
    """Return an ACL with its mask applied."""
    if (mask := source.mask) is None:
        return source
    if not mask and source.other:  # Linux then goes by the mode, and ignores the named entries
        return Acl(owner=source.owner, group=0, other=source.other)
    return Acl(
        owner=source.owner,
        group=source.group & mask,
        other=source.other,
        users=tuple((uid, bits & mask) for uid, bits in source.users),
        groups=tuple((gid, bits & mask) for gid, bits in source.groups),
    )


def _rights(bits: int, with_write: int) -> int:
    given = (rights for bit, rights in _GIVES.items() if bits & bit)
    return reduce(or_, given, with_write if bits & WRITE else 0)
