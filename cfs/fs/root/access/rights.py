"""Treats the entries of the access tables alike, for the recoveries that list and merge them."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from typing import Any, NamedTuple

from msgspec.structs import replace

from cfs.core.api.cluster import Role
from cfs.core.api.s3 import Bucket
from cfs.core.api.s3_users import Group, Policy, User
from cfs.core.kv import Reader
from cfs.fs.root.access.api_tokens import TOKENS, StoredToken
from cfs.fs.root.access.nfs import EXPORTS
from cfs.fs.root.access.oidc import OIDC
from cfs.fs.root.access.s3 import ACCESS
from cfs.fs.root.access.smb import SMB
from cfs.fs.root.cluster.keys import admission
from cfs.fs.root.runtime.tables import StoredTable
from cfs.fs.root.runtime.vault import Vault


class Rights(NamedTuple):
    """One kind of entry in an access table. Each entry belongs to a volume."""

    table: StoredTable[Any]
    field: str
    name_of: Callable[[Any], str]
    """Returns a phrase that identifies an entry among those of all tables."""
    command: str
    """The `cfs` command that creates an entry."""

    def entries(self, value: Any) -> dict[str, Any]:
        """Return the entries in a value of the table, by name."""
        return {self.name_of(entry): entry for entry in getattr(value, self.field)}

    def with_entries(self, value: Any, entries: Iterable[Any]) -> Any:
        """Return a value of the table with other entries."""
        return replace(value, **{self.field: tuple(entries)})


def _in_volume(kind: str) -> Callable[[Bucket | User | Group | Policy], str]:
    return lambda one: f"S3 {kind} {one.name}" + (f" of volume {one.volume}" if one.volume else "")


S3_KEYS = Rights(ACCESS, "keys", lambda key: f"S3 key {key.access}", "s3 key create")
S3_BUCKETS = Rights(ACCESS, "buckets", _in_volume("bucket"), "s3 bucket set")
S3_USERS = Rights(ACCESS, "users", _in_volume("user"), "s3 user add")
S3_GROUPS = Rights(ACCESS, "groups", _in_volume("group"), "s3 group add")
S3_POLICIES = Rights(ACCESS, "policies", _in_volume("policy"), "s3 policy set")
NFS_EXPORTS = Rights(
    EXPORTS, "exports", lambda one: f"NFS export {one.path} to {one.network}", "nfs export add"
)
SMB_SHARES = Rights(SMB, "shares", lambda share: f"SMB share {share.name}", "smb share add")
SMB_USERS = Rights(SMB, "users", lambda user: f"SMB user {user.name}", "smb user add")
OIDC_PROVIDERS = Rights(
    OIDC, "providers", lambda one: f"OIDC provider {one.name}", "oidc provider set"
)
OIDC_RULES = Rights(OIDC, "rules", lambda rule: f"OIDC rule {rule.name}", "oidc rule add")
ALL = (
    *(S3_KEYS, S3_BUCKETS, S3_USERS, S3_GROUPS, S3_POLICIES),
    *(NFS_EXPORTS, SMB_SHARES, SMB_USERS, OIDC_PROVIDERS, OIDC_RULES),
)
PREFIXES = ("S3 ", "NFS ", "SMB ", "OIDC ")
"""How the names of all these entries begin."""


def within_volumes(table: StoredTable[Any], value: Any, volumes: Container[int]) -> Any:
    """Return a table's value without the entries of other volumes, whose numbers may be reused."""
    for rights in ALL:
        if rights.table is table:
            entries = rights.entries(value).values()
            value = rights.with_entries(value, (e for e in entries if e.volume in volumes))
    return value


def of_protocols(vault: Vault, state: Reader) -> list[str]:
    """Name everything that admits a client of S3, NFS or SMB, or the holder of an OIDC token."""
    return [
        name
        for rights in ALL
        for name, entry in rights.entries(rights.table.read(vault, state)).items()
        if rights is not S3_BUCKETS or entry.public
    ]


def of_cluster(vault: Vault, state: Reader, now_ms: int) -> list[str]:
    """Name the valid API tokens, and the members other than nodes that are not revoked."""
    tokens: list[StoredToken] = TOKENS.read(vault, state)
    members = {
        f"{certificate.role} {certificate.name}"
        for certificate in admission.certificates(state)
        if not certificate.revoked and certificate.role not in (Role.META, Role.STORAGE)
    }
    valid = (token for token in tokens if token.state(now_ms) == "valid" and not token.rule)
    return [*(f"API token {token.name} ({token.token_id})" for token in valid), *sorted(members)]
