"""Generates the parts of Samba's configuration that concern the domain and allow lists."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from cfs.core.api.smb import Share, Table
from cfs.core.api.smb_domain import FIRST_RID, Domain, check_domain
from cfs.fs.gateway.smb.permissions.trustees import NULL_SID, UNIX_GROUPS, UNIX_USERS

STANDALONE = "server role = standalone server\nnetbios name = CFS\n"
_NAMES = "realm = {realm}\nworkgroup = {name}\nnetbios name = {computer}\n"
_WAITING = f"server role = standalone server\n{_NAMES}"
MEMBER = f"""\
server role = member server
security = ads
{_NAMES}\
kerberos method = secrets only
# The password is a cluster secret, so a change that only this gateway would know must not happen.
machine password timeout = 0
"""
_WINBIND = """\
winbindd socket directory = {home}/winbind
winbind reconnect delay = 5
template homedir = /
# Local users who give one of these as their domain need no controller.
netbios aliases = {aliases}
# This refuses the users of trusted domains, whose ids would depend on who signs in first.
# `allow trusted domains = no` would also refuse local users who give their own computer's name.
min domain uid = {accounts_first}
idmap config * : backend = tdb
idmap config * : range = {first}-{builtin_last}
idmap config {name} : backend = rid
idmap config {name} : base_rid = {first_rid}
idmap config {name} : range = {accounts_first}-{last}
"""


def role(domain: Domain | None, home: Path, *, online: bool) -> str:
    """Return the global settings that make Samba a member, or a standalone server.

    A member that is not `online` serves only local users.
    """
    if domain is None or not domain.joined:
        return STANDALONE
    check_domain(domain)
    return (MEMBER + _WINBIND if online else _WAITING).format(
        home=home,
        aliases=" ".join(name for name in ("CFS", "WORKGROUP") if name != domain.name),
        realm=domain.realm,
        name=domain.name,
        computer=domain.computer,
        first=domain.first_id,
        first_rid=FIRST_RID,
        builtin_last=domain.first_id + FIRST_RID - 1,
        accounts_first=domain.first_id + FIRST_RID,
        last=domain.last_id,
    )


def kerberos(realm: str) -> str:
    """Return krb5.conf(5), which finds the controllers through DNS."""
    return f"[libdefaults]\ndefault_realm = {realm}\ndns_lookup_realm = false\nrdns = false\n"


def access(share: Share, table: Table) -> str:
    """Return the settings that decide who may connect to a share, write, and act as root there.

    Names only ever grant, so one that Samba cannot look up gets less access, never more. The users
    of other volumes neither open the share nor see it in a listing.
    """
    outsiders = [f"{UNIX_USERS}-{user.uid}" for user in table.users if user.volume]
    text = "access based share enum = yes\n" if share.volume or outsiders else ""
    if outsiders and not share.volume:
        text += f"invalid users = {' '.join(outsiders)}\n"
    if share.admins:
        text += f"admin users = {_list(share.admins, share, table)}\n"
    if not share.allow and not share.allow_read:
        if share.volume:
            everyone = (*(user.name for user in table.users), *share.admins)
            text += f"valid users = {_list(everyone, share, table)}\n"
        return f"{text}read only = {'yes' if share.read_only else 'no'}\n"
    writers = () if share.read_only else (*share.allow, *share.admins)
    return (
        f"{text}read only = yes\n"
        f"valid users = {_list(share.names, share, table)}\n"
        f"write list = {_list(writers, share, table)}\n"
    )


def _list(names: Sequence[str], share: Share, table: Table) -> str:
    """Return a list of users. It is never empty, which would admit everyone."""
    users = [user for user in table.users if user.volume == share.volume]
    uids = {user.name: user.uid for user in users}
    local = [f"{UNIX_USERS}-{uids[name]}" for name in names if name in uids]
    gids = [int(name[1:]) for name in names if name.startswith("@")]
    if share.volume:  # users of other volumes may have the same gids
        local += [f"{UNIX_USERS}-{u.uid}" for u in users if {u.gid, *u.groups}.intersection(gids)]
    else:
        local += [f"{UNIX_GROUPS}-{gid}" for gid in gids]
    domain = table.domain
    prefix = f"{domain.name}\\" if domain is not None and domain.joined else None
    accounts = [f'"{name}" "+{name}"' for name in names if prefix and name.startswith(prefix)]
    return " ".join((NULL_SID, *local, *accounts))  # local users need no controller
