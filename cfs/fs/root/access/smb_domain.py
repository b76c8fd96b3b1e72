"""The rules for a cluster's domain and for the allow lists of shares, and the domain's problems.

The membership is a field of the SMB table, so it is backed up and replicated with the shares.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from cfs.core.api import smb
from cfs.core.api.gateways import GatewayStatus
from cfs.core.api.smb_domain import Domain, check_domain
from cfs.core.errors import NotFound, Refused
from cfs.fs.display.escaping import one_line
from cfs.fs.root.access import kinds
from cfs.fs.root.runtime.problems import Problem


def joined(table: smb.Table, domain: Domain, *, ids_chosen: bool) -> smb.Table:
    """Make the cluster a member, or replace its machine account. Raises Malformed, Refused."""
    check_domain(domain)
    if not domain.joined:
        raise Refused("the machine account is missing; join with cfs smb domain join")
    before = table.domain
    smb.check_join(table, domain.realm, domain.computer, (domain.first_id, domain.last_id))
    if before is not None and before.sid != domain.sid and not ids_chosen:
        raise Refused(
            f"files may belong to the ids {before.first_id}-{before.last_id} of the former domain "
            f"{before.realm}, and this is another domain: choose a range with --ids"
        )
    return replace(table, domain=domain)


def left(table: smb.Table) -> smb.Table:
    """Forget the machine account, but not which ids the domain's accounts have."""
    if table.domain is None or not table.domain.joined:
        raise NotFound("the cluster is not in a domain; see 'cfs smb domain status'")
    return replace(table, domain=replace(table.domain, secrets=b""))


def check_user(table: smb.Table, user: smb.User) -> None:
    """Raise Refused if a local user would have the uid of a domain account."""
    domain = table.domain
    if domain is not None and domain.joined and domain.first_id <= user.uid <= domain.last_id:
        raise Refused(
            f"uid {user.uid} belongs to the domain {domain.realm}, which has {domain.first_id} to "
            f"{domain.last_id}; choose another --user"
        )


def check_allow_lists(table: smb.Table, share: smb.Share) -> None:
    """Raise NotFound if a share admits a local user or a domain that the cluster does not have."""
    users, domain = {user.name for user in table.users}, table.domain
    for name in share.names:
        prefix, separator, _ = name.partition("\\")
        if separator and (domain is None or not domain.joined):
            raise NotFound(f"{name} needs a domain; run 'cfs smb domain join' first")
        if separator and domain is not None and prefix != domain.name:
            raise NotFound(f"{name} is not in the cluster's domain; write {domain.name}\\NAME")
        if not separator and not name.startswith("@") and name not in users:
            raise NotFound(
                f"there is no SMB user {name}; see 'cfs smb user list', or write DOMAIN\\{name} "
                "for an account of the domain"
            )


def problems(gateways: Sequence[GatewayStatus]) -> tuple[Problem, ...]:
    """Report the gateways at which domain users cannot sign in, and misspelled allow lists."""
    found = []
    for gateway in gateways:
        for report in (service.domain for service in gateway.services if service.domain):
            if report.error:
                cause = one_line(report.error)
                message = f"domain users cannot sign in at gateway {gateway.name}: {cause}"
                found.append(Problem(kinds.DOMAIN_UNAVAILABLE, message))
            for name in map(one_line, report.unknown):
                message = (
                    f"an SMB share admits {name}, which the domain does not have: "
                    "correct it with cfs smb share add"
                )
                found.append(Problem(kinds.ACCOUNT_UNKNOWN, message))
    return tuple(found)
