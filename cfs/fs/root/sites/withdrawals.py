"""Narrows a site's access tables to what the other site allows too. No grant is ever taken.

Of an entry, the part remains that both versions allow. If that cannot be expressed, the entry is
disabled, or removed if it has no such switch. A bucket without an entry is `/NAME`, so it is
closed instead: it gets a path that does not exist. `overruling` decides which entries are compared.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Container
from typing import Any

from msgspec.structs import replace

from cfs.core.api import smb, smb_domain
from cfs.core.api.gateways import Export
from cfs.core.api.oidc import Provider
from cfs.core.api.s3 import Bucket, Key
from cfs.core.api.s3_users import Group, Policy, User, by_name
from cfs.fs.root.access import rights
from cfs.fs.root.runtime.tables import StoredTable
from cfs.fs.root.sites import export_limits

Tables = dict[StoredTable[Any], Any]
CLOSED = "/.cfs-closed-"
"""How the path of a closed bucket begins. The rest is random, so that no user can create it."""


def entries(tables: Tables) -> dict[str, Any]:
    """Return the entries of some access tables, by name."""
    kinds = (kind for kind in rights.ALL if kind.table in tables)
    return {name: one for kind in kinds for name, one in kind.entries(tables[kind.table]).items()}


def narrow(ours: Tables, theirs: Tables, names: Collection[str], nonce: bytes) -> Tables:
    """Return our tables without what the other site's do not allow in the named entries.

    `nonce` is fresh random bytes. Sessions are left to the caller; see `ends_sessions`.
    """
    result = dict(ours)
    denying = _denying(ours), _denying(theirs)
    for kind in (kind for kind in rights.ALL if kind.table in theirs):
        here, there = kind.entries(ours[kind.table]), kind.entries(theirs[kind.table])
        if kind is rights.NFS_EXPORTS:
            exports = export_limits.limit(here.values(), there.values(), names)
            result[kind.table] = kind.with_entries(result[kind.table], exports)
            continue
        kept = dict(here)
        for name, one in (there | here).items():
            own, other = here.get(name), there.get(name)
            if name not in names or own == other:
                continue
            if kind is rights.S3_BUCKETS:
                unset = Bucket(name=one.name, volume=one.volume)
                common = _bucket(own or unset, other or unset, nonce)
                kept[name] = None if common == unset and not (own and other) else common
            elif own is not None:
                kept[name] = other and _common(own, other, denying)
        result[kind.table] = kind.with_entries(result[kind.table], filter(None, kept.values()))
    return _without_orphans(result, ours, theirs, names)


def ends_sessions(ours: Tables, theirs: Tables, names: Container[str]) -> bool:
    """Return whether the other site may have ended the sessions of a named provider that we keep.

    Its nonce may be older than ours, so only a new seal ends them safely.
    """
    kind = rights.OIDC_PROVIDERS
    here, there = kind.entries(ours[kind.table]), kind.entries(theirs[kind.table])
    return any(here[n].nonce != there[n].nonce for n in here.keys() & there.keys() if n in names)


def differing(ours: Tables, theirs: Tables) -> list[str]:
    """Name the entries in which the other site may allow less."""
    here, there = entries({t: v for t, v in ours.items() if t in theirs}), entries(theirs)
    overriding = (name for name, one in there.items() if isinstance(one, Bucket | Export))
    names = [n for n in dict.fromkeys((*here, *overriding)) if here.get(n) != there.get(n)]
    table = rights.SMB_SHARES.table
    if table in theirs and ours[table].domain != theirs[table].domain:
        names.append("SMB domain")
    return names


def outcome(before: object, after: object, other: object) -> str:
    """Describe for an event what `narrow` did to an entry, given the other site's version."""
    if isinstance(after, Bucket) and after.path.startswith(CLOSED):
        return "closed, because the sites give it different paths"
    if isinstance(before, smb.Share) and other is not None:
        if after is None:
            return "removed, because the sites' versions have no path or listed name in common"
        return "restricted to the names and options of both sites, without expanding groups"
    if after is None:
        return "removed"
    return "restricted" if getattr(after, "enabled", True) else "disabled"


def _common(own: Any, other: Any, denying: tuple[set[str], set[str]]) -> Any:
    """Return what two versions of an entry both allow, or None."""
    if isinstance(own, User | Group):
        return _holder(own, other, *denying)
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


def _bucket(own: Bucket, other: Bucket, nonce: bytes) -> Bucket:
    """Close a bucket whose paths differ. Even a subdirectory has other keys and another policy."""
    paths = {(one.path or one.name).strip("/") for one in (own, other)}
    if len(paths) == 1 or own.path.startswith(CLOSED):
        return replace(own, public=own.public and other.public)
    return replace(own, path=CLOSED + nonce.hex(), public=False)


def _share(own: smb.Share, other: smb.Share) -> smb.Share | None:
    """Keep the names that both versions admit. The members of groups are not known here."""
    if (own.path, own.volume) != (other.path, other.volume):
        return None
    listed = dict.fromkeys((*own.allow, *own.allow_read, *other.allow, *other.allow_read))
    both = [name for name in listed if _admits(own, name) and _admits(other, name)]
    if listed and not both:
        return None
    allow = tuple(name for name in both if _may_write(own, name) and _may_write(other, name))
    readers = tuple(name for name in both if name not in allow)
    admins = tuple(name for name in own.admins if name in other.admins)
    read_only = own.read_only or other.read_only
    return replace(own, allow=allow, allow_read=readers, admins=admins, read_only=read_only)


def _admits(share: smb.Share, name: str) -> bool:
    """Without lists, a share admits everyone, but one in a volume admits no domain account."""
    if share.allow or share.allow_read:
        return name in (*share.allow, *share.allow_read)
    return not (share.volume and smb_domain.is_account(name))


def _may_write(share: smb.Share, name: str) -> bool:
    return name in share.allow or name not in share.allow_read


def _provider(own: Provider, other: Provider) -> Provider | None:
    return own if _agree(own, other, "nonce") else None


_RULES: dict[type, Callable[[Any, Any], Any]] = {
    Key: _key,
    Policy: lambda own, _other: own,  # `_without_orphans` disables its users
    smb.Share: _share,
    Provider: _provider,
}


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


def _holder(own: Any, other: Any, deny_here: set[str], deny_there: set[str]) -> Any:
    fields = [field for field in ("groups", "policies") if hasattr(own, field)]
    ours, theirs = _links(own), _links(other)
    lost_denials = ((ours - theirs) & deny_here) | ((ours ^ theirs) & deny_there)
    if lost_denials or not _agree(own, other, "enabled", *fields):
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
