"""Bucket policies, which extend or restrict the access that file permissions give.

This module parses and evaluates them; `evaluation` adds the policies of identities, and
`policy_checks` refuses a new policy that cannot be evaluated. Principals are uids, user names or
access keys, as `cfs s3 key list` shows them.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from enum import IntEnum
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from cfs.core.formats import UNREADABLE
from cfs.fs.gateway.s3.auth.condition_keys import Values
from cfs.fs.gateway.s3.auth.policy_conditions import Condition, is_like, read_conditions
from cfs.fs.gateway.s3.auth.policy_syntax import syntax_fault
from cfs.fs.gateway.s3.auth.policy_variables import LANGUAGE, escaped
from cfs.fs.gateway.s3.objects.settings import BucketConfiguration, PolicyAuthor
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.wildcards import matches

ARN = "arn:aws:s3:::"
_KNOWN = {
    "Sid",
    "Effect",
    "Principal",
    "Action",
    "Resource",
    "NotAction",
    "NotResource",
    "Condition",
}
PRINCIPAL_KINDS = ("AWS", "CanonicalUser")
_ACCOUNT = re.compile(r"arn:aws:iam::([^:]+):root")


class Verdict(IntEnum):
    """The result of evaluating a bucket policy, ordered from least to most access."""

    DENIED = 0
    SILENT = 1
    EVERYBODY = 2
    """The verdict that a bucket policy allows the request for the principal `*`."""
    NAMED = 3
    """The verdict that a bucket policy allows the request for this caller by name."""


class Statement(NamedTuple):
    """One parsed statement of a policy."""

    allows: bool
    principals: tuple[str, ...]
    actions: tuple[str, ...]
    """The statement's action patterns, in lower case."""
    not_actions: bool
    resources: tuple[str, ...]
    not_resources: bool
    conditions: tuple[Condition, ...]

    def covers(self, action: str) -> bool:
        """Return whether the statement is about an action, which is given without its `s3:`."""
        name = f"s3:{action}".lower()
        return any(matches(item, name) for item in self.actions) != self.not_actions

    def reaches(self, resource: str, values: Values) -> bool:
        """Return whether a request's resource and condition values fit the statement."""
        is_named = any(is_like(resource, item, values) for item in self.resources)
        return is_named != self.not_resources and all(
            condition.holds(values, if_deferred=self.allows) for condition in self.conditions
        )

    def applies_to(self, names: Iterable[str], action: str, resource: str, values: Values) -> bool:
        """Return whether the statement of a bucket policy applies to an S3 request."""
        is_named = any(item in self.principals for item in names)
        return is_named and self.covers(action) and self.reaches(resource, values)


@lru_cache(maxsize=256)
def parse_policy(text: str, bucket: str) -> tuple[Statement, ...]:
    """Parse a bucket policy. Raises MalformedPolicy."""
    statements = tuple(map(read_statement, written_statements(text)))
    for resource in (resource for statement in statements for resource in statement.resources):
        name = resource.removeprefix(ARN).partition("/")[0]
        if not resource.startswith(ARN) or not matches(name, bucket):
            raise S3Error("MalformedPolicy", f"{resource} is not in bucket {bucket}")
    return statements


def written_statements(text: str) -> list[dict[str, Any]]:
    """Return the JSON objects of a policy's statements. Raises MalformedPolicy."""
    try:
        document = msgspec.json.decode(text.encode())
        statements = document["Statement"]
        if document.get("Version") != LANGUAGE:
            statements = msgspec.json.decode(escaped(text).encode())["Statement"]
    except (*UNREADABLE, KeyError, TypeError, UnicodeError):
        fault = syntax_fault(text) or "a policy must be JSON with a list named Statement"
        raise S3Error("MalformedPolicy", fault) from None
    if isinstance(statements, dict):
        statements = [statements]
    if not isinstance(statements, list):
        raise S3Error("MalformedPolicy", "a policy must be JSON with a list named Statement")
    if not all(isinstance(statement, dict) for statement in statements):
        raise S3Error("MalformedPolicy", "a statement must be a JSON object")
    return statements


def read_statement(statement: dict[str, Any]) -> Statement:
    """Parse one statement. Raises MalformedPolicy."""
    unknown = sorted(set(statement) - _KNOWN)
    if unknown:
        raise S3Error("MalformedPolicy", f"statements with {unknown[0]} are not supported")
    if statement.get("Effect") not in ("Allow", "Deny"):  # not a set: the value may be unhashable
        raise S3Error("MalformedPolicy", "Effect must be Allow or Deny")
    resources = _texts(statement, "Resource", "NotResource")
    return Statement(
        allows=statement["Effect"] == "Allow",
        principals=_principals(statement.get("Principal")),
        actions=tuple(text.lower() for text in _texts(statement, "Action", "NotAction")),
        not_actions="NotAction" in statement,
        resources=tuple(resources),
        not_resources="NotResource" in statement,
        conditions=read_conditions(statement.get("Condition", {})),
    )


def _texts(statement: dict[str, Any], *names: str) -> list[str]:
    values = [statement[name] for name in names if name in statement]
    texts = [values[0]] if values and isinstance(values[0], str) else values[0] if values else []
    if not isinstance(texts, Iterable):
        texts = []
    if len(values) != 1 or not texts or not all(isinstance(text, str) for text in texts):
        raise S3Error(
            "MalformedPolicy",
            f"a statement must have exactly one {' or '.join(names)}, containing strings",
        )
    return list(texts)


def _principals(principal: Any) -> tuple[str, ...]:
    values = (
        [principal.get(kind, []) for kind in PRINCIPAL_KINDS]
        if isinstance(principal, dict)
        else [principal]
    )
    texts = [text for value in values for text in (value if isinstance(value, list) else [value])]
    if principal == {} or not all(isinstance(text, str) for text in texts):
        raise S3Error(
            "MalformedPolicy", 'Principal must be "*" or {"AWS": [...]} with users or keys'
        )
    return tuple(map(principal_name, texts))


def principal_name(text: str) -> str:
    """Return the user of `arn:aws:iam::USER:root`, `arn:aws:iam::ANY:user/USER` or `USER`."""
    account = _ACCOUNT.fullmatch(text)
    return account[1] if account else text.rpartition("/")[2] or text


def resource_of(bucket: str, key: bytes = b"") -> str:
    """Return the ARN of an object, or of the bucket if the key is empty."""
    return f"{ARN}{bucket}/{key.decode('utf-8', 'replace')}" if key else f"{ARN}{bucket}"


def evaluate(
    policy: str, bucket: str, key: bytes, action: str, names: set[str], values: Values
) -> Verdict:
    """Evaluate a bucket policy for a caller's principal names. Raises MalformedPolicy."""
    resource, statements = resource_of(bucket, key), parse_policy(policy, bucket)
    matching = [s for s in statements if s.applies_to(("*", *names), action, resource, values)]
    if any(not statement.allows for statement in matching):
        return Verdict.DENIED
    if any(names.intersection(statement.principals) - {"*"} for statement in matching):
        return Verdict.NAMED
    return Verdict.EVERYBODY if matching else Verdict.SILENT


def grants_by_name(policy: str, bucket: str, action: str, names: set[str]) -> bool:
    """Return whether a bucket policy allows a named user an action under some conditions."""
    try:
        statements = parse_policy(policy, bucket) if policy else ()
    except S3Error:
        return False
    return any(
        statement.allows
        and statement._replace(conditions=()).applies_to(
            names - {"*"}, action, ARN + bucket, lambda _key: None
        )
        for statement in statements
    )


def signed(
    policy: str, uid: int, *, for_owner: bool = False, anonymous_only: bool = False
) -> PolicyAuthor:
    """Return the authorship record of a bucket policy: a uid and the policy's digest."""
    digest = hashlib.sha256(policy.encode()).hexdigest()
    return PolicyAuthor(uid=uid, sha256=digest, for_owner=for_owner, anonymous_only=anonymous_only)


def author_of(settings: BucketConfiguration) -> int | None:
    """Return the uid of a bucket policy's author; None if an older release has set the policy."""
    author = settings.author
    return author.uid if author and author.sha256 == signed(settings.policy, 0).sha256 else None


def is_for_owner(settings: BucketConfiguration, owner: int) -> bool:
    """Return whether an S3 user has set a bucket's policy on behalf of its present owner."""
    return bool(settings.author and settings.author.for_owner) and author_of(settings) == owner


def for_users(settings: BucketConfiguration) -> str:
    """Return the policy that applies to signed requests, which an imported one may not."""
    author = settings.author
    is_exempt = author and author.anonymous_only and author_of(settings) is not None
    return "" if is_exempt else settings.policy


def is_public(policy: str, bucket: str) -> bool:
    """Return whether a bucket policy grants any public access."""
    statements = parse_policy(policy, bucket) if policy else ()
    return any(
        statement.allows
        and "*" in statement.principals
        and not any(condition.keeps_to_networks for condition in statement.conditions)
        for statement in statements
    )
