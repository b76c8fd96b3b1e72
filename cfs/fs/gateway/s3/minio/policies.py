"""Translates MinIO's policies into the one policy that a bucket has in CFS.

MinIO attaches policies to users and groups, and applies a bucket's own policy only to anonymous
requests. Each statement is cut down to what concerns the bucket, and gets its principal by uid.

The result never allows more than MinIO did. An Allow that CFS cannot evaluate is left out, and such
a Deny is applied without the part in question. Both are reported.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from cfs.core import levels
from cfs.core.api.s3 import Access
from cfs.fs.gateway.s3.auth import actions
from cfs.fs.gateway.s3.auth.policy import ARN
from cfs.fs.gateway.s3.auth.policy_checks import check_policy
from cfs.fs.gateway.s3.auth.policy_variables import LANGUAGE, USER
from cfs.fs.gateway.s3.minio.identities import Identity, Policy
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.wildcards import matches

_ALL = actions.ON_OBJECTS | actions.ON_BUCKETS
_IMPLIED = (
    *actions.OF_VERSION.items(),
    ("GetObjectVersion", "GetObject"),
    ("ListBucket", "ListBucketVersions"),
)
"""Pairs of actions, of which MinIO takes the first to include the second."""
_NAME = re.compile(r"\$\{aws:user(name|id)\}")
_ANONYMOUS = {"Null": {USER: "true"}}
Omit = Callable[[str], None]
Condition = Mapping[str, Mapping[str, Any]]


class Rule(NamedTuple):
    """The part of a statement that concerns one bucket."""

    allows: bool
    actions: frozenset[str]
    on_bucket: bool
    keys: frozenset[str]
    """The patterns of the objects' keys."""
    condition: Condition

    def statement(self, bucket: str) -> dict[str, Any] | None:
        """Return the statement without its principal; None if it would apply to nothing."""
        on_bucket = self.actions & actions.ON_BUCKETS if self.on_bucket else frozenset()
        on_objects = self.actions & actions.ON_OBJECTS if self.keys else frozenset()
        if not (on_bucket or on_objects):
            return None
        names = ["*"] if self.actions == _ALL else sorted(on_bucket | on_objects)
        paths = [bucket] if on_bucket else []
        paths += [f"{bucket}/{key}" for key in sorted(self.keys) if on_objects]
        return {
            "Effect": "Allow" if self.allows else "Deny",
            "Action": [f"s3:{name}" for name in names],
            "Resource": [ARN + path for path in paths],
            **({"Condition": self.condition} if self.condition else {}),
        }


def bucket_policy(
    bucket: str, own: Policy, identities: Iterable[Identity], uids: Mapping[str, int], omit: Omit
) -> str:
    """Return a bucket's policy, given its `own` in MinIO; "" if only its owner has access."""
    rules = {"*": _anonymous_rules(bucket, own, omit)}
    for identity in identities:
        if not identity.is_root:
            rules[str(uids[identity.access])] = _rules_of(bucket, identity, omit)
    principals: defaultdict[tuple[bool, str], dict[str, None]] = defaultdict(dict)
    for principal, rule in ((name, rule) for name, some in rules.items() for rule in some):
        if (statement := rule.statement(bucket)) is not None:
            principals[principal == "*", json.dumps(statement, sort_keys=True)][principal] = None
    statements = [
        {"Principal": {"AWS": sorted(names)}, **json.loads(text)}
        for (_, text), names in sorted(principals.items())
    ]
    return _document(statements) if statements else ""


def _anonymous_rules(bucket: str, own: Policy, omit: Omit) -> list[Rule]:
    statements = [one for one in _listed(own.get("Statement")) if _is_for_everybody(one)]
    where = f"the policy of bucket {bucket}"
    if len(statements) < len(_listed(own.get("Statement"))):
        omit(f"{where}: statements for named principals, which MinIO does not apply either")
    rules = list(_rules(bucket, {"Statement": statements}, "", where, omit))
    if all(rule.allows for rule in rules):
        return rules
    # A Deny must not bind users, so an Allow must not serve them either.
    return [
        rule._replace(condition=_both(rule.condition, _ANONYMOUS) or rule.condition)
        for rule in rules
    ]


def _is_for_everybody(statement: Mapping[str, Any]) -> bool:
    principal = statement.get("Principal")
    return "*" in _listed(principal.get("AWS") if isinstance(principal, dict) else principal)


def _rules_of(bucket: str, identity: Identity, omit: Omit) -> list[Rule]:
    def read(policy: Policy, where: str) -> Iterator[Rule]:
        is_borrowed = identity.user != identity.access
        return _rules(bucket, policy, identity.user, where, omit, is_borrowed=is_borrowed)

    if identity.policies is None:
        rules = [Rule(allows=True, actions=_ALL, on_bucket=True, keys=frozenset("*"), condition={})]
    else:
        named = identity.policies.items()
        rules = [rule for name, policy in named for rule in read(policy, f"policy {name}")]
    if identity.limit is None:
        return rules
    where = f"the policy of access key {identity.access}"
    limits = list(read(identity.limit, where))
    pairs = [(rule, limit) for rule in rules for limit in limits if rule.allows and limit.allows]
    common = filter(None, (_intersection(rule, limit, where, omit) for rule, limit in pairs))
    return [*common, *(rule for rule in (*rules, *limits) if not rule.allows)]


def _rules(
    bucket: str, policy: Policy, user: str, where: str, omit: Omit, *, is_borrowed: bool = False
) -> Iterator[Rule]:
    """Read a policy for a user. `is_borrowed` means that the key has another name in CFS."""
    name = json.dumps(user)[1:-1] if is_borrowed else f"${{{USER}}}"  # so users share statements
    policy = json.loads(_NAME.sub(lambda _: name, json.dumps(policy)))
    for statement in _listed(policy.get("Statement")):
        patterns = ["*"] if statement.get("NotResource") else _listed(statement.get("Resource"))
        rests = {rest for pattern in patterns for rest in _rests(pattern, bucket, user)}
        rule = Rule(
            allows=statement.get("Effect") == "Allow",
            actions=_actions(statement),
            on_bucket=any(not rest.strip("*") for rest in rests),
            keys=frozenset("*" if "*" in rests else rests - {""}),
            condition=statement.get("Condition") or {},
        )
        if rule.statement(bucket) is None:
            continue
        fault = (
            "NotResource is not supported" if statement.get("NotResource") else _fault(rule, bucket)
        )
        if is_borrowed and any(USER in map(str.lower, keys) for keys in rule.condition.values()):
            fault = f"a condition on {USER} does not hold for the user's other keys"
        if not fault:
            yield rule
        elif rule.allows:
            omit(f"{where}: an Allow is left out, because {fault}")
        else:
            omit(f"{where}: a Deny applies more widely, because {fault}")
            keys = frozenset(
                key.partition("${")[0] + "*" if "${" in key else key for key in rule.keys
            )
            yield rule._replace(keys=keys, condition={})


def _actions(statement: Mapping[str, Any]) -> frozenset[str]:
    excepted = _listed(statement.get("NotAction"))
    patterns = [pattern.lower() for pattern in excepted or _listed(statement.get("Action"))]
    named = {name for name in _ALL if any(matches(one, f"s3:{name}".lower()) for one in patterns)}
    named |= {implied for name, implied in _IMPLIED if name in named}
    if excepted and statement.get("Effect") != "Allow":  # CFS checks a Deny for both of a pair
        named -= {implied for name, implied in _IMPLIED if name not in named}
    return frozenset(_ALL - named if excepted else named)


def _rests(resource: str, bucket: str, user: str) -> Iterator[str]:
    """Yield what a resource's pattern can still match after `BUCKET/`.

    MinIO matches a request for the bucket itself as that for an empty key.
    """
    if resource != "*" and not resource.startswith(ARN):
        return
    name, slash, key = resource.removeprefix(ARN).partition("/")
    pattern = _NAME.sub(lambda _: user, name) + slash + key
    if pattern == bucket:
        yield ""
    for end in range(1, len(pattern) + 1):
        if matches(pattern[:end], f"{bucket}/"):
            yield pattern[end - 1 :] if pattern[end - 1] == "*" else pattern[end:]


def _fault(rule: Rule, bucket: str) -> str:
    """Return why the gateway would refuse a rule, or ""."""
    text = _document([{"Principal": "*", **(rule.statement(bucket) or {})}])
    try:
        check_policy(text, bucket, Access(), by_root=True, level=levels.newest())
    except S3Error as error:
        return str(error)
    return ""


def _intersection(one: Rule, other: Rule, where: str, omit: Omit) -> Rule | None:
    """Return a rule that allows what both allow, as far as one statement can express that."""
    common = one.actions & other.actions
    condition = _both(one.condition, other.condition)
    keys = {_narrower(first, second) for first in one.keys for second in other.keys}
    if common and (condition is None or (None in keys and common & actions.ON_OBJECTS)):
        omit(f"{where}: an Allow is left out where it only partly overlaps with one of its user")
    if condition is None:
        return None
    on_bucket = one.on_bucket and other.on_bucket
    return one._replace(
        actions=common, on_bucket=on_bucket, keys=frozenset(filter(None, keys)), condition=condition
    )


def _narrower(first: str, second: str) -> str | None:
    """Return the pattern of the keys that match both; "" if none does, None if there is none."""
    for wide, narrow in ((first, second), (second, first)):
        if wide == narrow or (matches(wide, narrow) and not ("?" in wide and "*" in narrow)):
            return narrow
    starts = sorted(re.split(r"[*?]", pattern)[0] for pattern in (first, second))
    return None if starts[1].startswith(starts[0]) and not {first, second} & {*starts} else ""


def _both(one: Condition, other: Condition) -> Condition | None:
    """Return a condition that holds if both do; None if they test the same key differently."""
    merged = {operator: dict(keys) for operator, keys in one.items()}
    for operator, keys in other.items():
        for key, value in keys.items():
            if merged.setdefault(operator, {}).setdefault(key, value) != value:
                return None
    return merged


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _document(statements: list[dict[str, Any]]) -> str:
    return json.dumps({"Version": LANGUAGE, "Statement": statements}, separators=(",", ":"))
