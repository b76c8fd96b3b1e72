"""Reads MinIO's users, groups, policies and access keys as entries of the S3 access table.

A user keeps its name, and its password becomes a key with that name. A service account becomes a
further key of its user. `cfs.fs.root.access.s3_import` stores the result.

MinIO's root user is no S3 user: its keys act as the owner of the imported buckets. Those with a
policy go to a user of their own instead, since `*` must not open all files that the owner can read.
"""

from __future__ import annotations

import io
import json
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from cfs.core.api.s3 import Key
from cfs.core.api.s3_users import BUILT_IN, Group, Policy, User
from cfs.core.errors import Refused
from cfs.fs.gateway.s3.auth.policy_variables import USER
from cfs.fs.gateway.s3.minio.policies import Omit, identity_document, is_built_in, opens
from cfs.fs.gateway.s3.minio.source import Rejected, Source
from cfs.fs.gateway.s3.protocol.scalars import read_iso_date

_MEMBER_BYTES_MAX = 64 << 20
_LIMITED = "+limited"
"""Follows the root user's name in that of the user of its keys with a policy."""
_DISABLED = {"off", "disabled"}
Export = Mapping[str, Any]


class Deployment(NamedTuple):
    """The id of a MinIO deployment, and its identities. They have no uids yet."""

    id: str
    keys: tuple[Key, ...] = ()
    """The first is the root user's."""
    users: tuple[User, ...] = ()
    groups: tuple[Group, ...] = ()
    policies: tuple[Policy, ...] = ()
    """Without those that equal a built-in one."""

    def policy_for(self, bucket: str) -> str:
        """Return the name of an attached policy that may allow something in a bucket, or ""."""
        documents = BUILT_IN | {policy.name: policy.document for policy in self.policies}
        attached = {name for one in self.users for name in one.policies}
        attached |= {name for one in self.groups for name in one.policies}
        return next((name for name in sorted(attached) if opens(documents[name], bucket)), "")


def read_deployment(source: Source, omit: Omit) -> Deployment:
    """Fetch the identities. Raises Refused, Unavailable."""
    try:
        export = _unpacked(source.admin("export-iam"))
        deployment = json.loads(source.admin("info"))["deploymentID"]
        if source.access in export["users"] or source.access in export["svcaccts"]:
            raise Refused(f"{source.access} is not MinIO's root user; use MINIO_ROOT_USER")
        root = Key(access=source.access, secret=source.secret, user=source.access, uid=0, gid=0)
        return deployment_of(deployment, root, export, omit)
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


def deployment_of(deployment: str, root: Key, export: Export, omit: Omit) -> Deployment:
    """Convert the members of MinIO's export, and report what is left out."""
    groups = sorted(export["groups"].items())
    keys, stand_in = (root, *_keys(root, export, omit)), root.user + _LIMITED
    users = [
        User(
            name=name,
            groups=tuple(n for n, group in groups if name in (group.get("members") or ())),
            policies=_attached(export, "user_mappings", name),
            enabled=user["status"] == "enabled",
        )
        for name, user in sorted(export["users"].items())
    ]
    policies = list(_policies(export, omit))
    if any(key.user == stand_in for key in keys):
        if stand_in in export["users"] or stand_in in export["policies"]:
            raise Refused(f"the import needs the name {stand_in} itself; rename that in MinIO")
        users.append(User(name=stand_in, policies=(stand_in,)))
        policies.append(Policy(name=stand_in, document=BUILT_IN["readwrite"]))
    return Deployment(
        deployment,
        keys=keys,
        users=tuple(users),
        groups=tuple(
            Group(
                name=name,
                policies=_attached(export, "group_mappings", name),
                enabled=group.get("status") not in _DISABLED,
            )
            for name, group in groups
        ),
        policies=tuple(policies),
    )


def _unpacked(archive: bytes) -> dict[str, Any]:
    export = {}
    with zipfile.ZipFile(io.BytesIO(archive)) as members:
        for name in ("policies", "users", "groups", "svcaccts", "user_mappings", "group_mappings"):
            with members.open(f"iam-assets/{name}.json") as member:
                export[name] = json.loads(member.read(_MEMBER_BYTES_MAX)) or {}
    return export


def _keys(root: Key, export: Export, omit: Omit) -> Iterator[Key]:
    holders = {
        name: Key(access=name, secret=user["secretKey"], user=name, uid=0, gid=0, s3_user=True)
        for name, user in sorted(export["users"].items())
    }
    yield from holders.values()
    for access, account in sorted(export["svcaccts"].items()):
        parent = root if account["parent"] == root.access else holders.get(account["parent"])
        if parent is None:
            omit(f"access key {access}: its user belongs to LDAP or OpenID, or is gone")
            continue
        expires = read_iso_date(account.get("expiration") or "")
        limit, where = account.get("sessionPolicy") or {}, f"the policy of access key {access}"
        is_limited = limit.get("Version") or limit.get("Statement") is not None
        policy = identity_document(limit, where, omit) if is_limited else ""
        if policy and parent is root:
            if f'"{USER}":' in policy.lower():
                omit(f"access key {access}: its policy has a condition on the root user's name")
                continue
            policy = policy.replace(f"${{{USER}}}", json.dumps(root.user)[1:-1])
            parent = replace(root, user=root.user + _LIMITED, s3_user=True)
        yield replace(
            parent,
            access=access,
            secret=account["secretKey"],
            policy=policy,
            enabled=account["status"] not in _DISABLED,
            expires_ms=int(expires.timestamp() * 1000) if expires and expires.year > 1970 else 0,
        )


def _policies(export: Export, omit: Omit) -> Iterator[Policy]:
    for name, document in sorted(export["policies"].items()):
        text = identity_document(document, f"policy {name}", omit)
        if not is_built_in(name, text):
            yield Policy(name=name, document=text)


def _attached(export: Export, mappings: str, holder: str) -> tuple[str, ...]:
    """Return the names of a user's or a group's policies. MinIO ignores those that do not exist."""
    mapping = export[mappings].get(holder) or {"policy": ""}
    names = {name.strip() for name in mapping["policy"].split(",")}
    return tuple(sorted(names & export["policies"].keys()))
