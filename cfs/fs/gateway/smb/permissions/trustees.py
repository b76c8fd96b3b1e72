"""Maps security identifiers (SIDs) to uids and gids, and back, as Samba does.

    local user         LOCAL-(2 * uid + 1000)
    domain account     DOMAIN-RID, with the uid or gid `Domain.first_id` + RID
    any other uid      S-1-22-1-uid
    any other gid      S-1-22-2-gid

The mapping is arithmetic, so it needs no database, and is the same on every gateway and site. Only
the domain knows whether a RID is a user or a group, and which groups a user is in.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Collection, Mapping
from typing import NamedTuple, Protocol

from cfs.core.api.smb import Table
from cfs.core.api.smb_domain import FIRST_RID
from cfs.fs.gateway.smb.permissions import descriptors

UNIX_USERS, UNIX_GROUPS = "S-1-22-1", "S-1-22-2"
NULL_SID = "S-1-0-0"
_LOCAL_RID_BASE = 1000


class Kind(enum.Enum):
    """The meaning of a SID."""

    USER = enum.auto()
    GROUP = enum.auto()
    ACCOUNT = enum.auto()
    """A user or a group of the domain."""
    EVERYONE = enum.auto()
    OWNER = enum.auto()
    CREATOR_GROUP = enum.auto()
    NOBODY = enum.auto()
    """An identity that no user of CFS has."""
    UNKNOWN = enum.auto()
    """An identity that any user might have."""


USER_KINDS = frozenset({Kind.USER, Kind.ACCOUNT})
GROUP_KINDS = frozenset({Kind.GROUP, Kind.ACCOUNT})


class Trustee(NamedTuple):
    """The subject of an access control entry, with its uid or gid if it has one."""

    kind: Kind
    id: int = -1


_WELL_KNOWN = {
    descriptors.EVERYONE: Kind.EVERYONE,
    "S-1-5-11": Kind.EVERYONE,  # Authenticated Users
    "S-1-5-2": Kind.EVERYONE,  # NETWORK
    "S-1-3-4": Kind.OWNER,  # OWNER RIGHTS
    descriptors.CREATOR_GROUP: Kind.CREATOR_GROUP,
    descriptors.CREATOR_OWNER: Kind.NOBODY,  # only a placeholder for inheritance
    NULL_SID: Kind.NOBODY,
    "S-1-5-7": Kind.NOBODY,  # ANONYMOUS LOGON
    "S-1-5-18": Kind.NOBODY,  # SYSTEM
}
_BUILTIN = {"S-1-5-32-544": 512, "S-1-5-32-545": 513, "S-1-5-32-546": 514}
"""Administrators, Users and Guests, and the RID of the domain group that is their only member."""


class Directory(Protocol):
    """Answers questions about the domain's accounts, as far as a controller can be reached."""

    async def are_users(self, sids: Collection[str]) -> Mapping[str, bool]:
        """Return for each known SID whether it is a user, rather than a group."""
        ...

    async def groups_of(self, sid: str) -> Collection[str] | None:
        """Return the SIDs of all groups of a user, or None if they are unknown."""
        ...


def local_sid(cluster_id: bytes) -> str:
    """Return the SID below which the cluster's own SMB users have theirs."""
    return "S-1-5-21-{}-{}-{}".format(*struct.unpack_from("<3I", cluster_id))


class Trustees:
    """The accounts of one cluster."""

    def __init__(self, cluster_id: bytes, directory: Directory) -> None:
        self._local = local_sid(cluster_id)
        self._directory = directory
        self.follow(Table())

    def follow(self, table: Table) -> None:
        """Adopt the cluster's users and domain."""
        self._domain = table.domain
        self._users = {user.uid: user for user in table.users}

    def user_sid(self, uid: int) -> str:
        """Return the SID of a uid."""
        if uid in self._users:
            return f"{self._local}-{2 * uid + _LOCAL_RID_BASE}"
        return self._domain_sid(uid) or f"{UNIX_USERS}-{uid}"

    def group_sid(self, gid: int) -> str:
        """Return the SID of a gid."""
        return self._domain_sid(gid) or f"{UNIX_GROUPS}-{gid}"

    def guess(self, sid: str) -> Trustee:
        """Map a SID without asking the domain."""
        if sid in _WELL_KNOWN or not sid:
            return Trustee(_WELL_KNOWN.get(sid, Kind.UNKNOWN))
        domain = self._domain
        if sid in _BUILTIN and domain is not None:
            return Trustee(Kind.GROUP, domain.first_id + _BUILTIN[sid])
        authority, _, last = sid.rpartition("-")
        rid = int(last)
        if authority in {UNIX_USERS, UNIX_GROUPS} and rid < (1 << 32) - 1:
            return Trustee(Kind.USER if authority == UNIX_USERS else Kind.GROUP, rid)
        if authority == self._local and rid >= _LOCAL_RID_BASE and not rid % 2:
            return Trustee(Kind.USER, (rid - _LOCAL_RID_BASE) // 2)
        if domain is not None and self._domain_sid(domain.first_id + rid) == sid:
            return Trustee(Kind.ACCOUNT, domain.first_id + rid)
        return Trustee(Kind.UNKNOWN)

    async def resolve(self, sids: Collection[str]) -> dict[str, Trustee]:
        """Map SIDs, and tell the domain's users from its groups where possible."""
        found = {sid: self.guess(sid) for sid in sids}
        if accounts := {sid for sid, one in found.items() if one.kind == Kind.ACCOUNT}:
            for sid, is_user in (await self._directory.are_users(accounts)).items():
                found[sid] = Trustee(Kind.USER if is_user else Kind.GROUP, found[sid].id)
        return found

    async def groups_of(self, uid: int) -> frozenset[int] | None:
        """Return all gids of a user, or None if they are unknown."""
        if (user := self._users.get(uid)) is not None:
            return frozenset({user.gid, *user.groups})
        sid = self._domain_sid(uid)
        sids = await self._directory.groups_of(sid) if sid else None
        return None if sids is None else frozenset(self.guess(one).id for one in sids) - {-1}

    def _domain_sid(self, number: int) -> str:
        domain = self._domain
        if domain is None or not domain.first_id + FIRST_RID <= number <= domain.last_id:
            return ""
        return f"{domain.sid}-{number - domain.first_id}"
