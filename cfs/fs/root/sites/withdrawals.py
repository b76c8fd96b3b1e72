"""Narrows a site's access tables to what the other site allows too. No grant is ever taken.

Of an entry, the part remains that both versions allow. If that cannot be expressed, the entry is
disabled, or removed if it has no such switch. `overruling` decides which entries are compared.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Container, Iterable
from ipaddress import ip_network
from typing import Any

from msgspec.structs import replace

from cfs.core.api import smb
from cfs.core.api.gateways import Export
from cfs.core.api.oidc import Provider
from cfs.core.api.s3 import Bucket, Key
from cfs.core.api.s3_users import Group, Policy, User, by_name
from cfs.fs.root.access import rights
from cfs.fs.root.runtime.tables import StoredTable
from cfs.fs.root.sites.rights_merge import applying_export, common_export

Tables = dict[StoredTable[Any], Any]


def entries(tables: Tables) -> dict[str, Any]:
    """Return the entries of some access tables, by name."""
    kinds = (kind for kind in rights.ALL if kind.table in tables)
    return {name: one for kind in kinds for name, one in kind.entries(tables[kind.table]).items()}


def narrow(ours: Tables, theirs: Tables, names: Container[str]) -> Tables:
    """Return our tables without what the other site's do not allow in the named entries."""
    result = dict(ours)
    denying = _denying(ours) | _denying(theirs)
    for kind in (kind for kind in rights.ALL if kind.table in theirs):
        here, there = kind.entries(ours[kind.table]), kind.entries(theirs[kind.table])
        kept = dict(here)
        for name, one in sorted((there | here).items(), key=lambda pair: _prefix(pair[1])):
            own, other = here.get(name), there.get(name)
            if name not in names or own == other:
                continue
            if kind is rights.NFS_EXPORTS:
                kept[name] = _export(one, here.values(), there.values(), kept.values())
            elif own is not None:
                kept[name] = other and _common(own, other, denying)
        result[kind.table] = kind.with_entries(result[kind.table], filter(None, kept.values()))
    return _without_orphans(result, ours, theirs, names)


def _common(own: Any, other: Any, denying: Container[str]) -> Any:
    """Return what two versions of an entry both allow, or None."""
    if isinstance(own, User | Group):
        return _holder(own, other, denying)
    rule = _RULES.get(type(own))
    return rule(own, other) if rule else None


def _agree(own: Any, other: Any, *but: str) -> bool:
    """Return whether two entries are equal in all other fields."""
    return bool(own == replace(other, **{field: getattr(own, field) for field in but}))


def _key(own: Key, other: Key) -> Key:
    policies = {own.policy, other.policy} - {""}
    is_same = _agree(own, other, "policy", "enabled", "expires_ms", "created_ms", "origin")
    return replace(
        own,
        policy=own.policy or other.policy,
        enabled=own.enabled and other.enabled and is_same and len(policies) < 2,
        expires_ms=min({own.expires_ms, other.expires_ms} - {0}, default=0),
    )


def _bucket(own: Bucket, other: Bucket) -> Bucket | None:
    return replace(own, public=own.public and other.public) if own.path == other.path else None


def _share(own: smb.Share, other: smb.Share) -> smb.Share | None:
    allow, readers = own.allow, own.allow_read
    if not allow and not readers:  # everyone may connect
        allow, readers = other.allow, other.allow_read
    elif other.allow or other.allow_read:
        both = (name for name in (*allow, *readers) if name in (*other.allow, *other.allow_read))
        allow = tuple(name for name in allow if name in other.allow)
        readers = tuple(dict.fromkeys(name for name in both if name not in allow))
        if not allow and not readers:
            return None
    if (own.path, own.volume) != (other.path, other.volume):
        return None
    admins = tuple(name for name in own.admins if name in other.admins)
    read_only = own.read_only or other.read_only
    return replace(own, allow=allow, allow_read=readers, admins=admins, read_only=read_only)


def _provider(own: Provider, other: Provider) -> Provider | None:
    return other if _agree(own, other, "nonce") else None  # a new nonce ends the sessions


_RULES: dict[type, Callable[[Any, Any], Any]] = {
    Key: _key,
    Bucket: _bucket,
    Policy: lambda own, _other: own,  # `_without_orphans` disables its users
    smb.Share: _share,
    Provider: _provider,
}


def _prefix(entry: object) -> int:
    """Order the exports from the widest, on which the narrower ones depend."""
    return ip_network(entry.network).prefixlen if isinstance(entry, Export) else 0


def _export(
    one: Export, here: Collection[Export], there: Collection[Export], kept: Iterable[Export | None]
) -> Export | None:
    """Return our export for the clients of `one`. Without it, a wider one of `kept` applies."""
    own, other = applying_export(one, here), applying_export(one, there)
    wider = applying_export(one, (e for e in kept if e and e.network != one.network))
    if own is None or (limit := other or wider) is None:
        return None
    common = replace(common_export(own, limit), network=one.network)
    is_at_both = one in here and other is not None and other.network == one.network
    return None if wider and not is_at_both and _agree(wider, common, "network") else common


def _links(holder: User | Group) -> set[str]:
    """Name the groups and policies of a user or group."""
    kinds = rights.S3_GROUPS, rights.S3_POLICIES
    return {
        kind.name_of(replace(holder, name=link))
        for kind in kinds
        for link in getattr(holder, kind.field, ())
    }


def _denying(tables: Tables) -> set[str]:
    """Name the policies and groups whose removal from a user could widen its rights."""
    access = tables[rights.S3_KEYS.table]
    policies = {
        name
        for name, policy in rights.S3_POLICIES.entries(access).items()
        if '"Deny"' in json.dumps(json.loads(policy.document))
    }
    groups = rights.S3_GROUPS.entries(access).items()
    return policies | {name for name, one in groups if not one.enabled or _links(one) & policies}


def _holder(own: Any, other: Any, denying: Container[str]) -> Any:
    fields = [field for field in ("groups", "policies") if hasattr(own, field)]
    differing = _links(own) ^ _links(other)
    if any(name in denying for name in differing) or not _agree(own, other, "enabled", *fields):
        return replace(own, enabled=False)
    links = {f: tuple(n for n in getattr(own, f) if n in getattr(other, f)) for f in fields}
    return replace(own, enabled=own.enabled and other.enabled, **links)


def _without_orphans(result: Tables, ours: Tables, theirs: Tables, names: Container[str]) -> Tables:
    """Withdraw what depends on a removed entry or on a changed policy."""
    table, kinds = rights.S3_KEYS.table, (rights.S3_GROUPS, rights.S3_POLICIES)
    access, before, after, there = result[table], entries(ours), entries(result), entries(theirs)
    policies = rights.S3_POLICIES.entries(ours[table])
    gone = before.keys() - after.keys()
    doubts = gone | {n for n, one in policies.items() if n in names and there.get(n) != one}

    def checked(holder: Any) -> Any:
        if not _links(holder) & doubts:
            return holder
        links = {
            kind.field: tuple(
                link
                for link in getattr(holder, kind.field)
                if kind.name_of(replace(holder, name=link)) not in gone
            )
            for kind in kinds
            if hasattr(holder, kind.field)
        }
        return replace(holder, enabled=False, **links)

    removed = by_name(ours[table].users).keys() - by_name(access.users).keys()
    result[table] = replace(
        access,
        keys=tuple(k for k in access.keys if not k.s3_user or (k.volume, k.user) not in removed),
        users=tuple(map(checked, access.users)),
        groups=tuple(map(checked, access.groups)),
    )
    oidc = result[rights.OIDC_RULES.table]
    rules = tuple(rule for rule in oidc.rules if oidc.provider(rule.provider))
    return result | {rights.OIDC_RULES.table: replace(oidc, rules=rules)}
