"""The SMB table (shares and users), its validity rules, and the poll that gateways fetch it with.

Names are written into Samba's configuration, which has no quoting, so they are restricted to
characters without a meaning there. Paths are never written into it.
"""

from __future__ import annotations

import re
from typing import Annotated

import msgspec

from cfs.core.api import smb_domain
from cfs.core.errors import Malformed, Refused
from cfs.core.levels import OFFICE, SHARE_ADMINS, VOLUMES, Since

LEVEL = 4
"""The feature level that introduced SMB."""
POLL_S = 1.0
"""The interval at which gateways fetch the table of SMB shares and users."""
LEASE_S = 10.0
"""The duration of a gateway's exclusive lease on the shares; see `cfs.core.root.smb_lease`.

It starts at each poll, and is longer than an election in the root Raft group.
"""
PATH_MAX = 1024
VOLUME_PATH_MAX = PATH_MAX - 64
"""The limit outside the default volume, where gateways put directories of their own in front."""
GROUPS_MAX = 1024
_ID_MAX = (1 << 31) - 502
"""The largest uid or gid that an SMB user may have.

Samba derives a 32-bit relative identifier from an id: twice the id, plus 1001 at most.
"""
_SHARE_NAME = re.compile(r"\w( ?[\w.-])*\$?")
_SHARE_NAME_MAX = 80
_RESERVED_SHARES = {"global", "globals", "homes", "printers", "print$", "ipc$", "admin$"}
_USER_NAME = re.compile(r"[a-z0-9_][a-z0-9._-]{0,31}")
_GROUP_ID = re.compile(r"@[0-9]{1,10}")
SYSTEM_USERS = {"root": 0, "nobody": 65_534}
"""The accounts that Samba itself needs."""


class Share(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A directory that is served over SMB."""

    name: str
    path: str
    """The directory's normalized path from the file system root."""
    smb_only: bool = False
    """Whether the share is used only over SMB, so that its clients may cache files.

    Grant SMB leases and durable handles, and keep byte-range locks inside Samba.
    """
    read_only: bool = False
    time_machine: Annotated[bool, Since(OFFICE)] = False
    """Whether Macs may store their backups here. Such a share is also SMB-only."""
    allow: Annotated[tuple[str, ...], Since(OFFICE)] = ()
    """The only users who may connect, besides `allow_read`; everyone if both are empty.

    Each is a local user's name, `@` and a gid, or `DOMAIN\\account` for a user or a group.
    """
    allow_read: Annotated[tuple[str, ...], Since(OFFICE)] = ()
    """The users who may connect, but may not write unless `allow` includes them."""
    volume: Annotated[int, Since(VOLUMES)] = 0
    """The number of the directory's volume. The share admits no local user of another volume."""
    admins: Annotated[tuple[str, ...], Since(SHARE_ADMINS)] = ()
    """The users to whom no file permissions apply, named as in `allow`. They may always connect."""

    @property
    def names(self) -> tuple[str, ...]:
        """The users and groups in all of the share's lists."""
        return *self.allow, *self.allow_read, *self.admins

    @property
    def admits_domain(self) -> bool:
        """Whether a list names a user or group of the domain."""
        return any(map(smb_domain.is_account, self.names))


class User(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An SMB account, which acts as one file system user."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    nt_hash: bytes
    """The unsalted hash that NTLM needs. It is sufficient to log in."""
    volume: Annotated[int, Since(VOLUMES)] = 0
    """The number of the only volume whose shares the user can open."""


class Table(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """All SMB shares and users, sorted by name."""

    shares: tuple[Share, ...] = ()
    users: tuple[User, ...] = ()
    domain: Annotated[smb_domain.Domain | None, Since(OFFICE)] = None


class Server(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The gateway whose Samba serves all shares, and where the other gateways reach it."""

    gateway: str = ""
    host: str = ""
    port: int = 0
    epoch: int = 0
    """Increases with every change, so that a gateway can tell whether another served meanwhile."""


class Poll(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A gateway's request for the SMB configuration and the lease on the shares."""

    digest: bytes = b""
    """The digest of the table of SMB shares and users that the gateway already has."""
    holding: bool = False
    """Whether the gateway is serving the SMB-only shares."""
    address: int | None = None
    """The gateway's lowest floating IP address, as a number."""
    host: str = ""
    port: int = 0
    """With `host`, where other gateways would reach this gateway's Samba."""
    resigns: bool = False
    """Whether the gateway runs no Samba and does not want the lease."""
    forwarded: tuple[tuple[str, int], ...] = ()
    """The addresses and ports from which it forwards clients."""
    forwarders: dict[str, tuple[tuple[str, int], ...]] = {}
    """The last `PollReply.forwarders`, from which a new leader learns of silent gateways."""


class PollReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to an SMB gateway's poll: shares, users, and whether it has the lease.

    The table is omitted if the gateway has it.
    """

    digest: bytes
    table: Table | None
    leased: bool
    server: Server | None = None
    """The holder of the lease, without a name if there is none. None below feature level 7."""
    index: int = 0
    """The index in the root group's log at which the table was read; 0 from an older leader."""
    stranded: tuple[tuple[str, int], ...] = ()
    """For the holder, the last `Poll.forwarded` of the gateways that are down."""
    forwarders: dict[str, tuple[tuple[str, int], ...]] = {}
    """For the holder, the last `Poll.forwarded` of each gateway that forwards any client."""


def share_key(name: str) -> str:
    """Return the form in which Samba compares section names: without case or spaces."""
    return name.upper().casefold().replace(" ", "")


def check_share(share: Share) -> None:
    """Raise Malformed unless a share's name, path and allow lists are valid."""
    name, path = share.name, share.path
    if len(name) > _SHARE_NAME_MAX or not _SHARE_NAME.fullmatch(name):
        raise Malformed(
            f"{name!r} is not a valid share name: use up to {_SHARE_NAME_MAX} letters, digits, "
            "single spaces, '.', '-' and '_', and optionally a final '$'"
        )
    if share_key(name) in _RESERVED_SHARES:
        raise Malformed(f"the share name {name} is reserved by Samba; choose another")
    first, *parts = path.split("/")
    normal = path == "/" or (parts and not first and not {"", ".", ".."} & set(parts))
    if not normal or "\0" in path or len(path.encode()) > PATH_MAX:
        raise Malformed(
            f"{path!r} is not a valid share path: give up to {PATH_MAX} bytes from the CFS root, "
            "such as /projects"
        )
    if len(share.names) > smb_domain.NAMES_MAX:
        raise Malformed(f"share {name} admits more than {smb_domain.NAMES_MAX} names; use groups")
    for one in share.names:
        if not (
            _USER_NAME.fullmatch(one) or _GROUP_ID.fullmatch(one) or smb_domain.is_account(one)
        ):
            raise Malformed(
                f"{one!r} is not a user or group: write ann, @4100, or 'EXAMPLE\\Domain Users'"
            )


def check_join(table: Table, realm: str, computer: str, ids: tuple[int, int]) -> None:
    """Raise Malformed or Refused unless a cluster may join a domain in this way."""
    smb_domain.check_names(realm, computer)
    smb_domain.check_ids(*ids)
    now = table.domain
    if (
        now
        and now.joined
        and (now.realm, now.computer, now.first_id, now.last_id) != (realm, computer, *ids)
    ):
        raise Refused(
            f"the cluster is in {now.realm} as {now.computer}, with the ids "
            f"{now.first_id}-{now.last_id}: to change that, run cfs smb domain leave first"
        )
    for user in table.users:
        if ids[0] <= user.uid <= ids[1]:
            raise Refused(
                f"SMB user {user.name} has uid {user.uid}, which a domain account would get too: "
                "choose another range with --ids, or remove the user"
            )


def check_user(user: User) -> None:
    """Raise Malformed unless a user's name, ids and hash are valid."""
    name = user.name
    if not _USER_NAME.fullmatch(name):
        raise Malformed(
            f"{name!r} is not a valid SMB user name: use up to 32 of a-z, 0-9, '.', '-' and '_'"
        )
    if SYSTEM_USERS.get(name, user.uid) != user.uid:
        raise Malformed(f"the name {name} is reserved for uid {SYSTEM_USERS[name]}; choose another")
    if not all(0 <= number <= _ID_MAX for number in (user.uid, user.gid, *user.groups)):
        raise Malformed(f"SMB user {name} has an id that Samba cannot map; use 0 to {_ID_MAX}")
    if len(user.groups) > GROUPS_MAX:
        raise Malformed(f"SMB user {name} is in more than {GROUPS_MAX} groups; remove some")
    if len(user.nt_hash) != 16:
        raise Malformed(f"the NT hash of SMB user {name} is not 16 bytes long")
