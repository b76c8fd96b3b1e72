"""MinIO's users and service accounts, and the access keys that they become.

MinIO's root user acts as the owner of the imported buckets, and so do those of its service accounts
that have no policy of their own. Every other identity gets a uid that nothing else has. It is never
that of a local user with the same name, who may be another person, or a service such as `backup`.
Such an identity has only what the buckets' policies give to its uid (`policies`).
"""

from __future__ import annotations

import io
import json
import zipfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from cfs.core.errors import Refused
from cfs.fs.gateway.s3.minio.source import Rejected, Source
from cfs.fs.gateway.s3.protocol.scalars import read_iso_date

UIDS = range(1_900_000_000, 2_100_000_000)
"""Above the uids that systemd reserves for containers, and below those that turn negative."""
_MEMBER_BYTES_MAX = 64 << 20
Policy = Mapping[str, Any]


class Identity(NamedTuple):
    """A user or a service account of MinIO."""

    access: str
    secret: str
    user: str
    """The user whose rights it has: itself, or the parent of a service account."""
    policies: Mapping[str, Policy] | None
    """The policies of that user and its groups by name; None for the root user."""
    limit: Policy | None = None
    """A service account's own policy, which can only take rights away."""

    @property
    def is_root(self) -> bool:
        """Whether no policy limits it."""
        return self.policies is None and self.limit is None


class Deployment(NamedTuple):
    """The id of a MinIO deployment, and its identities, of which the first is root."""

    id: str
    identities: list[Identity]


def read_deployment(source: Source, omit: Callable[[str], None]) -> Deployment:
    """Fetch the identities that can sign requests. Raises Refused, Unavailable."""
    try:
        export = _unpacked(source.admin("export-iam"))
        deployment = json.loads(source.admin("info"))["deploymentID"]
        if source.access in export["users"] or source.access in export["svcaccts"]:
            raise Refused(f"{source.access} is not MinIO's root user; use MINIO_ROOT_USER")
        return Deployment(deployment, list(_identities(source, export, omit)))
    except Rejected as error:
        if error.status == 403:
            raise Refused(f"{error}; give MINIO_ROOT_USER and MINIO_ROOT_PASSWORD") from None
        fact = str(error)
    except (zipfile.BadZipFile, zlib.error, ValueError, LookupError, TypeError, AttributeError):
        fact = f"{source.url} sends no export of users that can be read"
    raise Refused(
        f"{fact}; give the S3 address of a MinIO that has 'mc admin cluster iam export'. For any "
        "other service, see docs/migrate.md"
    )


def assign_uids(identities: list[Identity], existing: Mapping[str, int]) -> dict[str, int]:
    """Return the uids of the identities other than root. `existing` are those of CFS's keys."""
    taken, uids = set(existing.values()), {}
    for access in sorted(one.access for one in identities if not one.is_root):
        uid = existing.get(access, 0)
        if uid not in UIDS:
            uid = UIDS[zlib.crc32(access.encode()) % len(UIDS)]
            while uid in taken:
                uid = uid + 1 if uid + 1 in UIDS else UIDS[0]
        uids[access] = uid
        taken.add(uid)
    return uids


def _unpacked(archive: bytes) -> dict[str, Any]:
    export = {}
    with zipfile.ZipFile(io.BytesIO(archive)) as members:
        for name in ("policies", "users", "groups", "svcaccts", "user_mappings", "group_mappings"):
            with members.open(f"iam-assets/{name}.json") as member:
                export[name] = json.loads(member.read(_MEMBER_BYTES_MAX)) or {}
    return export


def _identities(
    source: Source, export: Mapping[str, Any], omit: Callable[[str], None]
) -> Iterator[Identity]:
    users = {source.access: Identity(source.access, source.secret, source.access, None)}
    for name, user in sorted(export["users"].items()):
        if user["status"] == "enabled":
            users[name] = Identity(name, user["secretKey"], name, _policies_of(name, export))
        else:
            omit(f"user {name}: it is disabled")
    yield from users.values()
    for access, account in sorted(export["svcaccts"].items()):
        expires = read_iso_date(account.get("expiration") or "")
        limit = account.get("sessionPolicy") or {}
        if account["status"] in {"off", "disabled"}:
            omit(f"access key {access}: it is disabled")
        elif account["parent"] not in users:
            omit(f"access key {access}: its user is disabled, or belongs to LDAP or OpenID")
        elif expires is not None and expires.year > 1970:
            omit(f"access key {access}: it expires on {expires:%Y-%m-%d}, and keys of CFS do not")
        else:
            is_limited = limit.get("Version") or limit.get("Statement") is not None
            yield users[account["parent"]]._replace(
                access=access, secret=account["secretKey"], limit=limit if is_limited else None
            )


def _policies_of(user: str, export: Mapping[str, Any]) -> dict[str, Policy]:
    mappings = [export["user_mappings"].get(user)] + [
        export["group_mappings"].get(name)
        for name, group in export["groups"].items()
        if group.get("status") != "disabled" and user in (group.get("members") or ())
    ]
    names = {name.strip() for one in mappings if one for name in one["policy"].split(",")}
    return {name: export["policies"][name] for name in sorted(names) if name in export["policies"]}
