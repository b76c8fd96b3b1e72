"""Reads the ACL that an S3 request asks for: a canned one, grant headers, or a document."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from cfs.core.api.s3 import Access
from cfs.fs.gateway.s3.auth.grants import (
    ALL_USERS,
    AUTHENTICATED,
    BITS,
    FULL,
    GROUPS,
    OWNER,
    PRIVATE,
    READ,
    WRITE,
    Grant,
    Grants,
)
from cfs.fs.gateway.s3.auth.users import uid_of
from cfs.fs.gateway.s3.protocol.documents import Tree
from cfs.fs.gateway.s3.protocol.errors import S3Error

HEADER = "x-amz-acl"
GRANT = "x-amz-grant-"
FOR_BUCKET_OWNER = "bucket-owner-full-control"
GRANTS_MAX = 100
_GRANTEE = re.compile(r'\s*(id|uri|emailaddress)\s*=\s*"?([^"]*?)"?\s*', re.IGNORECASE)


def asks_for_acl(headers: Iterable[str]) -> bool:
    """Return whether any request header specifies an ACL."""
    return any(name == HEADER or name.startswith(GRANT) for name in headers)


def shares(headers: Mapping[str, str]) -> bool:
    """Return whether the headers grant access beyond the object and bucket owners."""
    granted = any(name.startswith(GRANT) for name in headers)
    return granted or (headers.get(HEADER) or "private") not in {"private", FOR_BUCKET_OWNER}


def from_headers(
    headers: Mapping[str, str], access: Access, owner: int, bucket_owner: int
) -> Grants | None:
    """Return the S3 ACL grants in request headers for an inode of `owner`; None if absent.

    Raises S3Error.
    """
    explicit = [
        Grant(_grantee(*_split(name, text), access), _permission(name))
        for name, value in headers.items()
        if name.startswith(GRANT)
        for text in value.split(",")
    ]
    name = headers.get(HEADER, "")
    if explicit and name:
        raise S3Error("InvalidRequest", f"send either {HEADER} or {GRANT}* headers, not both")
    if not name:
        return _normalized(explicit, owner) if explicit else None
    canned = {
        "private": [],
        "public-read": [Grant(ALL_USERS, READ)],
        "public-read-write": [Grant(ALL_USERS, READ), Grant(ALL_USERS, WRITE)],
        "authenticated-read": [Grant(AUTHENTICATED, READ)],
        "bucket-owner-read": [Grant(str(bucket_owner), READ)] * (bucket_owner != owner),
        FOR_BUCKET_OWNER: [Grant(str(bucket_owner), FULL)],
    }
    if name not in canned:
        raise S3Error(
            "InvalidArgument",
            f"{HEADER} cannot be {name}; use one of {', '.join(canned)}",
            ArgumentName=HEADER,
            ArgumentValue=name,
        )
    return _normalized([*PRIVATE, *canned[name]], owner)


def from_document(policy: Tree, access: Access, owner: int) -> Grants:
    """Return the grants of an `AccessControlPolicy`. Raises S3Error."""
    for named in policy.all("Owner"):
        if uid_of(named.get("ID", str(owner)).strip(), access) != owner:
            raise S3Error(
                "NotImplemented", f"an ACL cannot change the owner, user {owner}; use chown"
            )
    parsed = []
    for grant in (
        element for grants in policy.all("AccessControlList") for element in grants.all()
    ):
        names = [
            element
            for grantee in grant.all("Grantee")
            for element in grantee.all()
            if element.name != "DisplayName"
        ]
        permission = grant.get("Permission", "").strip()
        if len(names) != 1 or permission not in BITS:
            raise S3Error(
                "MalformedACLError",
                f"a grant names one grantee and one of the permissions {', '.join(BITS)}",
            )
        parsed.append(Grant(_grantee(names[0].name, names[0].text.strip(), access), permission))
    return _normalized(parsed, owner)


def not_supported() -> S3Error:
    """Return the error for a grant in a bucket whose ACLs are disabled."""
    return S3Error(
        "AccessControlListNotSupported",
        "the bucket's ACLs are disabled; set its object ownership to ObjectWriter, or use a policy",
    )


def _split(header: str, text: str) -> tuple[str, str]:
    match = _GRANTEE.fullmatch(text.strip()) if len(text) <= 1024 else None
    if match is None:
        raise S3Error("InvalidArgument", f'{header} lists grantees as id="USER" or uri="GROUP"')
    return match[1], match[2]


def _permission(header: str) -> str:
    permission = header.removeprefix(GRANT).upper().replace("-", "_")
    if permission not in BITS:
        raise S3Error("InvalidArgument", f"the header {header} names no permission")
    return permission


def _grantee(kind: str, name: str, access: Access) -> str:
    if kind.lower() == "emailaddress":
        raise S3Error(
            "UnresolvableGrantByEmailAddress", "users have no email addresses; grant by uid"
        )
    if kind.lower() == "uri":
        if name not in GROUPS:
            raise S3Error(
                "InvalidArgument", f"{name} is not a known group; use {' or '.join(GROUPS)}"
            )
        return name
    uid = uid_of(name, access)
    if uid is None:
        raise S3Error("InvalidArgument", f"no access key belongs to a user {name}; grant by uid")
    return str(uid)


def _normalized(grants: list[Grant], owner: int) -> Grants:
    """Replace the owner's uid in ACL grants by a role that survives chown; drop duplicates."""
    if len(grants) > GRANTS_MAX:
        raise S3Error("InvalidArgument", f"an ACL has at most {GRANTS_MAX} grants")
    by_role = (
        grant._replace(grantee=OWNER) if grant.grantee == str(owner) else grant for grant in grants
    )
    return tuple(dict.fromkeys(by_role))
