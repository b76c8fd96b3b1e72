"""Administrative commands for SMB shares and users."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin.request import Done, Request, Rules
from cfs.core.api.smb import LEVEL as SMB_LEVEL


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


class SmbUsers(msgspec.Struct, frozen=True, kw_only=True):
    """The SMB users, sorted by name."""

    users: tuple[SmbUserRow, ...]


class SmbUserList(Request[SmbUsers], frozen=True, kw_only=True):
    """List the SMB users."""

    RULES = Rules("smb_user_list", audited=False)
