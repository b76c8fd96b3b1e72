"""A cluster's membership of an Active Directory domain, and the allow lists of SMB shares.

All these names are written into Samba's configuration, which expands `%` and cannot escape.
"""

from __future__ import annotations

import re
from typing import ClassVar

import msgspec

from cfs.core.errors import Malformed
from cfs.core.levels import OFFICE

DEFAULT_IDS = (1_000_000, 9_999_999)
FIRST_RID = 400
"""No account has a lower RID, so the ids below it are free for Windows' built-in groups."""
IDS_MIN = 10_000
"""The size of the smallest range of ids."""
ID_LIMITS = (65_536, (1 << 31) - 1)
NAMES_MAX = 64
"""The most names in the allow lists of one share."""
SECRETS_BYTES_MAX = 64 << 10
_LABEL = r"[A-Z0-9]([A-Z0-9-]{0,61}[A-Z0-9])?"
_REALM = re.compile(rf"(?=.{{1,253}}$){_LABEL}(\.{_LABEL})+")
_COMPUTER = re.compile(r"(?=.*[A-Z])[A-Z0-9]([A-Z0-9-]{0,13}[A-Z0-9])?")
_SHORT_NAME = re.compile(r"\w[\w.-]{0,14}")
_SID = re.compile(r"S-1-5-21(-[0-9]{1,10}){3}")
_ACCOUNT = re.compile(r"[\w.$&'()#!~{}^-]( ?[\w.$&'()#!~{}^-]){0,255}")


class Domain(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The domain that a cluster has joined, or had: its accounts still own files."""

    LEVEL: ClassVar[int] = OFFICE

    realm: str
    """The domain's DNS name, in upper case."""
    name: str
    """Its short name, as in `NAME\\user`."""
    sid: str
    computer: str
    """The name of the cluster's machine account."""
    first_id: int
    """An account's uid or gid is this number plus its RID."""
    last_id: int
    secrets: bytes = b""
    """Samba's record of the machine account, as tdbdump(8) prints it. Empty after a leave."""

    @property
    def joined(self) -> bool:
        """Whether the cluster is a member."""
        return bool(self.secrets)

    def __repr__(self) -> str:
        return f"Domain({self.computer} in {self.realm})"


class DomainReport(msgspec.Struct, frozen=True, kw_only=True):
    """A gateway's view of the domain. A standby gateway only checks its packages."""

    controller: str = ""
    """The controller that has last accepted the machine account."""
    error: str = ""
    """Why domain users cannot sign in, and what to do."""
    unknown: tuple[str, ...] = ()
    """Some of the names in allow lists that the domain does not have."""


def check_names(realm: str, computer: str) -> None:
    """Raise Malformed unless the names of a domain and a machine account are valid."""
    if not _REALM.fullmatch(realm):
        raise Malformed(f"{realm!r} is not a domain's DNS name; write it like ad.example.com")
    if not _COMPUTER.fullmatch(computer):
        raise Malformed(
            f"{computer!r} is not a valid computer name: give --name up to 15 letters, digits "
            "and hyphens"
        )


def check_ids(first: int, last: int) -> None:
    """Raise Malformed unless a range of ids can hold a domain's accounts."""
    if not ID_LIMITS[0] <= first <= last - IDS_MIN + 1 or last > ID_LIMITS[1]:
        raise Malformed(
            f"{first}-{last} is not a valid range of ids: give at least {IDS_MIN:,} ids between "
            f"{ID_LIMITS[0]} and {ID_LIMITS[1]}"
        )


def check_domain(domain: Domain) -> None:
    """Raise Malformed unless all fields of a membership are valid."""
    check_names(domain.realm, domain.computer)
    check_ids(domain.first_id, domain.last_id)
    if not _SHORT_NAME.fullmatch(domain.name) or not _SID.fullmatch(domain.sid):
        raise Malformed(f"{domain.name!r} and {domain.sid!r} are not a domain's name and SID")
    if len(domain.secrets) > SECRETS_BYTES_MAX:
        raise Malformed(f"the machine account has more than {SECRETS_BYTES_MAX} bytes")


def is_account(name: str) -> bool:
    r"""Return whether a name has the form `DOMAIN\account`."""
    domain, _, account = name.partition("\\")
    return bool(_SHORT_NAME.fullmatch(domain) and _ACCOUNT.fullmatch(account))
