"""Administrative commands for SMB shares, users and the domain."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin.request import Done, Request, Rules
from cfs.core.api.smb import LEVEL as SMB_LEVEL
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.levels import OFFICE


class SmbChange(msgspec.Struct, frozen=True, kw_only=True):
    """Whether a command changed the table of SMB shares and users."""

    changed: bool


class SmbShareAdd(Request[SmbChange], frozen=True, kw_only=True):
    """Add a share, or replace the one of that name; see `cfs.core.api.smb.Share`."""

    RULES = Rules("smb_share_add", level=SMB_LEVEL, feature="SMB", primary_only=True)

    name: str
    path: str
    smb_only: bool = False
    read_only: bool = False
    time_machine: bool = False
    allow: tuple[str, ...] = ()
    allow_read: tuple[str, ...] = ()
    admins: tuple[str, ...] = ()


class SmbShareRemove(Request[Done], frozen=True, kw_only=True):
    """Remove a share. Raises NotFound."""

    RULES = Rules("smb_share_remove", level=SMB_LEVEL, feature="SMB", primary_only=True)

    name: str


class SmbShareRow(msgspec.Struct, frozen=True, kw_only=True):
    """An SMB share."""

    name: str
    path: str
    smb_only: bool
    read_only: bool
    time_machine: bool = False
    allow: tuple[str, ...] = ()
    allow_read: tuple[str, ...] = ()
    volume: str = DEFAULT_NAME
    admins: tuple[str, ...] = ()


class SmbShares(msgspec.Struct, frozen=True, kw_only=True):
    """The SMB shares, sorted by name."""

    shares: tuple[SmbShareRow, ...]


class SmbShareList(Request[SmbShares], frozen=True, kw_only=True):
    """List the SMB shares."""

    RULES = Rules("smb_share_list", role="operator", audited=False)


class SmbUserAdd(Request[SmbChange], frozen=True, kw_only=True):
    """Add an SMB user, or replace the one of that name. Raises Refused if the uid is taken."""

    RULES = Rules("smb_user_add", level=SMB_LEVEL, feature="SMB", primary_only=True)

    name: str
    uid: int
    gid: int
    secret: bytes
    """The NT hash of the password."""
    groups: tuple[int, ...] = ()
    volume: str = ""
    """The name of the user's volume; empty for the default one."""


class SmbUserRemove(Request[Done], frozen=True, kw_only=True):
    """Remove an SMB user. Raises NotFound."""

    RULES = Rules("smb_user_remove", level=SMB_LEVEL, feature="SMB", primary_only=True)

    name: str


class SmbUserRow(msgspec.Struct, frozen=True, kw_only=True):
    """An SMB user, without the password hash."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    volume: str = DEFAULT_NAME


class SmbUsers(msgspec.Struct, frozen=True, kw_only=True):
    """The SMB users, sorted by name."""

    users: tuple[SmbUserRow, ...]


class SmbUserList(Request[SmbUsers], frozen=True, kw_only=True):
    """List the SMB users."""

    RULES = Rules("smb_user_list", audited=False)


class SmbDomainCheck(Request[Done], frozen=True, kw_only=True):
    """Raise the error that a join would, before anything changes in the domain."""

    RULES = Rules(
        "smb_domain_check",
        audited=False,
        level=OFFICE,
        feature="Active Directory",
        primary_only=True,
    )

    realm: str
    computer: str
    ids: tuple[int, int]


class SmbDomainJoin(Request[SmbChange], frozen=True, kw_only=True):
    """Store a machine account that the caller has created; see `cfs.core.api.smb_domain.Domain`."""

    RULES = Rules("smb_domain_join", level=OFFICE, feature="Active Directory", primary_only=True)

    realm: str
    name: str
    sid: str
    computer: str
    ids: tuple[int, int]
    secret: bytes
    ids_chosen: bool = False
    """Whether the administrator gave the range, which a domain that replaces another requires."""


class SmbDomainLeave(Request[SmbChange], frozen=True, kw_only=True):
    """Forget the machine account. Raises NotFound."""

    RULES = Rules("smb_domain_leave", level=OFFICE, feature="Active Directory", primary_only=True)


class SmbDomainRow(msgspec.Struct, frozen=True, kw_only=True):
    """A current or former membership, without the machine account's secrets."""

    joined: bool
    realm: str
    name: str
    sid: str
    computer: str
    first_id: int
    last_id: int


class SmbMembership(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's domain; None if it has never joined one."""

    domain: SmbDomainRow | None = None


class SmbDomainGet(Request[SmbMembership], frozen=True, kw_only=True):
    """Return the cluster's domain."""

    RULES = Rules("smb_domain_get", role="operator", audited=False)
