"""Withholds the credentials that a review suspends; see `cfs.core.root.restore_review`.

The stored tables do not change, so commands, backups and the other site still see every entry.
Each function returns a table as gateways get it. An entry is disabled instead of omitted where its
absence could lift a Deny.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from cfs.core.api import smb
from cfs.core.api.gateways import Exports
from cfs.core.api.oidc import Oidc
from cfs.core.api.s3 import Access
from cfs.core.api.s3_users import Group, User
from cfs.core.kv import Reader
from cfs.core.root import restore_review
from cfs.fs.root.access import names


def of_s3(state: Reader, access: Access) -> Access:
    """Disable the suspended keys and users, and the users of a suspended group or policy."""
    if (is_suspended := _suspended(state)) is None:
        return access

    def has_policy(holder: User | Group) -> bool:
        return any(
            is_suspended(names.s3_entry("policy", n, holder.volume)) for n in holder.policies
        )

    groups = {
        (group.volume, group.name)
        for group in access.groups
        if has_policy(group) or is_suspended(names.s3_entry("group", group.name, group.volume))
    }

    def is_affected(user: User) -> bool:
        return (
            is_suspended(names.s3_entry("user", user.name, user.volume))
            or has_policy(user)
            or any((user.volume, name) in groups for name in user.groups)
        )

    return replace(
        access,
        keys=tuple(
            replace(key, enabled=False) if is_suspended(names.s3_key(key)) else key
            for key in access.keys
        ),
        buckets=tuple(
            replace(one, public=False)
            if is_suspended(names.s3_entry("bucket", one.name, one.volume))
            else one
            for one in access.buckets
        ),
        users=tuple(replace(u, enabled=False) if is_affected(u) else u for u in access.users),
        oidc=of_oidc(state, access.oidc),
    )


def of_oidc(state: Reader, table: Oidc) -> Oidc:
    """Omit the suspended rules, and the suspended providers with their rules."""
    if (is_suspended := _suspended(state)) is None:
        return table
    providers = {p.name: p for p in table.providers if not is_suspended(names.oidc_provider(p))}
    rules = (r for r in table.rules if r.provider in providers)
    return replace(
        table,
        providers=tuple(providers.values()),
        rules=tuple(rule for rule in rules if not is_suspended(names.oidc_rule(rule))),
    )


def of_nfs(state: Reader, table: Exports) -> Exports:
    """Omit the suspended exports."""
    if (is_suspended := _suspended(state)) is None:
        return table
    exports = (one for one in table.exports if not is_suspended(names.nfs_export(one)))
    return replace(table, exports=tuple(exports))


def of_smb(state: Reader, table: smb.Table) -> smb.Table:
    """Omit the suspended shares and users."""
    if (is_suspended := _suspended(state)) is None:
        return table
    return replace(
        table,
        shares=tuple(one for one in table.shares if not is_suspended(names.smb_share(one))),
        users=tuple(one for one in table.users if not is_suspended(names.smb_user(one))),
    )


def _suspended(state: Reader) -> Callable[[str], bool] | None:
    """Return the test for the name of a suspended entry, or None if nothing is suspended."""
    reviews = restore_review.suspending(state)
    if not reviews:
        return None
    return lambda name: any(review.suspends(name) for review in reviews)
