"""Parses and checks the policies of an identity: named ones, and those of keys and sessions.

They have the language of bucket policies, without `Principal` and for any bucket. Programs that
also run on AWS or MinIO list actions of other services, such as `kms:Decrypt` or `admin:*`. Those
have no effect.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import filterfalse
from typing import Any

import msgspec

from cfs.core.errors import Malformed
from cfs.fs.gateway.s3.auth import actions, policy, policy_checks
from cfs.fs.gateway.s3.auth.policy import ARN, Statement
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.wildcards import matches

_KNOWN = tuple(
    f"s3:{name}".lower()
    for name in (*actions.ON_OBJECTS, *actions.ON_BUCKETS, actions.LIST_BUCKETS, *actions.OF_MINIO)
)
_OTHER_SERVICES = ("admin:", "iam:", "kms:", "sts:")


def accept(text: str) -> str:
    """Check a named policy or that of a key, and return it without whitespace. Raises Malformed."""
    try:
        check(text, knows_all_actions=True)
    except S3Error as error:
        raise Malformed(str(error)) from None
    return msgspec.json.format(text, indent=-1)


def check(text: str, *, knows_all_actions: bool) -> None:
    """Refuse a policy unless every part of it can be evaluated. Raises MalformedPolicy.

    Allowing an unknown action allows nothing, so without `knows_all_actions` only the names that
    restrict must be known.
    """
    policy_checks.check_document(text)
    for statement in _parse(text):
        ours = [name for name in statement.actions if not name.startswith(_OTHER_SERVICES)]
        if knows_all_actions or statement.allows == statement.not_actions:
            for pattern in filterfalse(is_known, statement.actions):
                message = f"{pattern} is not an action, such as s3:GetObject"
                raise S3Error("MalformedPolicy", message)
        for resource in statement.resources if ours or statement.not_actions else ():
            if resource != "*" and not resource.startswith(ARN):
                raise S3Error("MalformedPolicy", f"the resource {resource} is not * or {ARN}BUCKET")
        policy_checks.check_operands(statement)


def is_action(pattern: str) -> bool:
    """Return whether a pattern matches an S3 action."""
    return any(matches(pattern.lower(), action) for action in _KNOWN)


def is_known(pattern: str) -> bool:
    """Return whether a new policy can have a pattern among its actions."""
    return is_action(pattern) or pattern.lower().startswith(_OTHER_SERVICES)


@lru_cache(maxsize=8192)
def statements_for(text: str, action: str) -> tuple[Statement, ...]:
    """Return the statements of a policy that cover an action. Raises MalformedPolicy."""
    return tuple(statement for statement in _parse(text) if statement.covers(action))


@lru_cache(maxsize=2048)
def _parse(text: str) -> tuple[Statement, ...]:
    return tuple(map(_read, policy.written_statements(text)))


def _read(written: dict[str, Any]) -> Statement:
    if "Principal" in written:
        raise S3Error("MalformedPolicy", "only a bucket policy has a Principal; remove it")
    if not {"Resource", "NotResource"} & written.keys():  # MinIO's `admin:` actions need none
        statement = policy.read_statement({**written, "Principal": "*", "Resource": "*"})
        is_foreign = all(name.startswith(_OTHER_SERVICES) for name in statement.actions)
        if is_foreign and not statement.not_actions:
            return statement
    return policy.read_statement({**written, "Principal": "*"})
