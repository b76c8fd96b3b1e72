"""Bucket policies: who may do what beside, or less than, the files' own permissions.

This module parses and evaluates them; `authorization` acts on the verdict, and `policy_checks`
refuses a new policy that cannot be evaluated. Principals are uids, user names or access keys, as
`cfs s3 key list` shows them.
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
from cfs.fs.gateway.s3.auth.policy_conditions import Condition, Values, is_like, read_conditions
from cfs.fs.gateway.s3.auth.policy_variables import LANGUAGE, escaped
from cfs.fs.gateway.s3.objects.settings import PolicyAuthor, Settings
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.wildcards import fits

ARN = "arn:aws:s3:::"
_KNOWN = {
    "Sid", "Effect", "Principal", "Action", "Resource", "NotAction", "NotResource", "Condition",
}  # fmt: skip
PRINCIPAL_KINDS = ("AWS", "CanonicalUser")
_ACCOUNT = re.compile(r"arn:aws:iam::([^:]+):root")


class Verdict(IntEnum):
    """What a policy says of a request, from the least access to the most."""

    DENIED = 0
    SILENT = 1
    EVERYBODY = 2
    """An Allow for the principal `*` matches."""
    NAMED = 3
    """An Allow that names the caller matches."""


class Statement(NamedTuple):
    """A rule; patterns are matched as they stand."""

    allows: bool
    principals: tuple[str, ...]
    actions: tuple[str, ...]
    """In small letters."""
    not_actions: bool
    resources: tuple[str, ...]
    not_resources: bool
    conditions: tuple[Condition, ...]

    def fits(self, who: Iterable[str], action: str, resource: str, values: Values) -> bool:
        """Tell whether it speaks of a request."""
        return (
            any(one in self.principals for one in who)
            and any(fits(one, action.lower()) for one in self.actions) != self.not_actions
            and any(is_like(resource, one, values) for one in self.resources) != self.not_resources
            and all(condition.holds(values) for condition in self.conditions)
        )


@lru_cache(maxsize=256)
def parse_policy(text: str, bucket: str) -> tuple[Statement, ...]:
    """Read a policy. Raises MalformedPolicy."""
    try:
        document = msgspec.json.decode(text.encode())
        statements = document["Statement"]
        if document.get("Version") != LANGUAGE:
            statements = msgspec.json.decode(escaped(text).encode())["Statement"]
    except (*UNREADABLE, KeyError, TypeError, UnicodeError):
        raise S3Error("MalformedPolicy", "a policy is JSON with a list named Statement") from None
    if isinstance(statements, dict):
        statements = [statements]
    if not isinstance(statements, list):
        raise S3Error("MalformedPolicy", "a policy is JSON with a list named Statement")
    return tuple(_statement(one, bucket) for one in statements)


def _statement(said: Any, bucket: str) -> Statement:
    if not isinstance(said, dict):
        raise S3Error("MalformedPolicy", "a statement is a JSON object")
    unknown = sorted(set(said) - _KNOWN)
    if unknown:
        raise S3Error("MalformedPolicy", f"statements with {unknown[0]} are not carried out here")
    if said.get("Effect") not in ("Allow", "Deny"):  # no set: a list has no hash
        raise S3Error("MalformedPolicy", "Effect is Allow or Deny")
    resources = _texts(said, "Resource", "NotResource")
    for resource in resources:
        name = resource.removeprefix(ARN).partition("/")[0]
        if not resource.startswith(ARN) or not fits(name, bucket):
            raise S3Error("MalformedPolicy", f"{resource} is not in bucket {bucket}")
    return Statement(
        allows=said["Effect"] == "Allow",
        principals=_principals(said.get("Principal")),
        actions=tuple(text.lower() for text in _texts(said, "Action", "NotAction")),
        not_actions="NotAction" in said,
        resources=tuple(resources),
        not_resources="NotResource" in said,
        conditions=read_conditions(said.get("Condition", {})),
    )


def _texts(said: dict[str, Any], *names: str) -> list[str]:
    found = [said[name] for name in names if name in said]
    texts = [found[0]] if found and isinstance(found[0], str) else found[0] if found else []
    if not isinstance(texts, Iterable):
        texts = []
    if len(found) != 1 or not texts or not all(isinstance(text, str) for text in texts):
        raise S3Error("MalformedPolicy", f"a statement has one {' or '.join(names)}, with texts")
    return list(texts)


def _principals(said: Any) -> tuple[str, ...]:
    values = [said.get(kind, []) for kind in PRINCIPAL_KINDS] if isinstance(said, dict) else [said]
    texts = [text for one in values for text in (one if isinstance(one, list) else [one])]
    if said == {} or not all(isinstance(text, str) for text in texts):
        raise S3Error("MalformedPolicy", 'Principal is "*" or {"AWS": [...]} with users or keys')
    return tuple(map(principal_name, texts))


def principal_name(text: str) -> str:
    """Return the user of `arn:aws:iam::USER:root`, `arn:aws:iam::ANY:user/USER` or `USER`."""
    account = _ACCOUNT.fullmatch(text)
    return account[1] if account else text.rpartition("/")[2] or text


def judge(
    policy: str, bucket: str, key: bytes, action: str, who: set[str], values: Values
) -> Verdict:
    """Evaluate a policy for a caller with the names `who`. Raises MalformedPolicy."""
    text = key.decode("utf-8", "replace")
    resource = f"{ARN}{bucket}/{text}" if key else f"{ARN}{bucket}"
    statements = parse_policy(policy, bucket)
    fitting = [s for s in statements if s.fits(("*", *who), f"s3:{action}", resource, values)]
    if any(not statement.allows for statement in fitting):
        return Verdict.DENIED
    if any(who.intersection(statement.principals) - {"*"} for statement in fitting):
        return Verdict.NAMED
    return Verdict.EVERYBODY if fitting else Verdict.SILENT


def signed(policy: str, uid: int) -> PolicyAuthor:
    """Return the record that makes a user the author of a policy."""
    return PolicyAuthor(uid=uid, sha256=hashlib.sha256(policy.encode()).hexdigest())


def author_of(settings: Settings) -> int | None:
    """Return the uid of the policy's author; None if an older release has set the policy."""
    author = settings.author
    return author.uid if author and author == signed(settings.policy, author.uid) else None


def is_public(policy: str, bucket: str) -> bool:
    """Tell whether a policy lets everybody do something."""
    statements = parse_policy(policy, bucket) if policy else ()
    return any(
        one.allows
        and "*" in one.principals
        and not any(condition.keeps_to_networks for condition in one.conditions)
        for one in statements
    )
