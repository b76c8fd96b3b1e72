"""Restates MinIO's policies where AWS, and so CFS, would read them differently.

MinIO takes some actions to include others, and in the policy of a user or a key it takes a pattern
such as `BUCKET/*` to include the bucket itself. Such a policy gets those actions and buckets added.
A bucket's policy keeps its text, unless CFS would read that differently. Conditions on a value that
a request lacks, or on a version's id, are restated in both.

An Allow that CFS cannot evaluate is left out, and such a Deny is applied without the part in
question. Both are reported.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from cfs.core.api.s3_users import BUILT_IN, UIDS
from cfs.fs.gateway.s3.auth import actions, identity_policy, policy
from cfs.fs.gateway.s3.auth.policy import ARN
from cfs.fs.gateway.s3.auth.policy_checks import check_operands
from cfs.fs.gateway.s3.auth.policy_conditions import read_conditions
from cfs.fs.gateway.s3.auth.policy_variables import LANGUAGE, USER, fill, version_warnings
from cfs.fs.gateway.s3.objects.metadata import FOREIGN_ID, origin_of
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.wildcards import matches

_ALL = sorted({*actions.ON_OBJECTS, *actions.ON_BUCKETS, actions.LIST_BUCKETS})
_INCLUDED = (("GetObjectVersion", "GetObject"), ("ListBucket", "ListBucketVersions"))
"""Pairs of actions, of which MinIO takes the first to include the second. `OF_VERSION` has more."""
_SHARING = (("PutBucketPolicy", "PutBucketOwnershipControls"), ("PutBucketPolicy", "PutBucketAcl"))
"""In MinIO, a user who may not set a policy cannot share a bucket. In CFS, ACLs could."""
_NEVER_ABSENT = {"aws:referer", "aws:useragent", "s3:versionid", USER}
"""The condition keys to which MinIO gives the value "" if a request has none."""
_WITHOUT_EFFECT = {
    v: p for p, v in actions.OF_VERSION.items() if p not in {"GetObject", "GetObjectAttributes"}
}
"""The actions on versions that MinIO allows only together with the plain action."""
_USER_ID = re.compile(r'(?<=\$\{)aws:userid(?=\})|(?<=")aws:userid(?=":)')
"""In MinIO, a user's id is its name."""
_WHOLE_BUCKET = re.compile(rf"({ARN}[^/]+)/\**")
_SIMPLE_BUCKET = re.compile(r"[^*?]*\**")
"""Matches a pattern that covers no object outside the buckets that it covers."""
Omit = Callable[[str], None]
Document = Mapping[str, Any]
Written = dict[str, Any]


class BucketPolicy(NamedTuple):
    """The policy of an imported bucket."""

    text: str
    anonymous_only: bool
    """Whether it says something about users, to whom MinIO never applies a bucket's policy."""


def identity_document(document: Document, where: str, omit: Omit) -> str:
    """Return the text of a named policy or a key's, with the rights that it gave in MinIO."""
    statements = []
    for written in _statements(json.loads(_USER_ID.sub(USER, json.dumps(document)))):
        known = _with_known_actions(written)
        kept = known and _evaluable(known, _identity_fault, where, omit)
        if kept and (kept := _as_evaluated(kept, _NEVER_ABSENT - {USER})):
            statements += _with_buckets(_with_folders(_with_actions(kept)))
    return _text({"Statement": list(map(_sorted, statements))})


def is_built_in(name: str, text: str) -> bool:
    """Return whether a policy says about S3 exactly what the built-in one with its name does."""

    def meaning(document: str) -> list[object]:
        return [
            {n: sorted(v) if isinstance(v, list) else v for n, v in one.items() if n != "Sid"}
            for one in json.loads(document)["Statement"]
            if _is_about_s3(one)
        ]

    return name in BUILT_IN and meaning(text) == meaning(BUILT_IN[name])


def opens(text: str, bucket: str) -> bool:
    """Return whether an identity's policy may allow something in a bucket."""
    return any(
        "NotResource" in one
        or any(matches(_bucket_in(pattern), bucket) for pattern in _listed(one.get("Resource")))
        for one in json.loads(text)["Statement"]
        if one["Effect"] == "Allow" and _is_about_s3(one)
    )


def bucket_policy(bucket: str, text: str, omit: Omit) -> BucketPolicy:
    """Return a bucket's policy, given its text in MinIO, which is empty if it has none."""
    document, where = json.loads(text or "{}"), f"the policy of bucket {bucket}"

    def fault(written: Written) -> None:
        check_operands(policy.parse_policy(_text({"Statement": [written]}), bucket)[0])

    original, statements = list(_statements(document)), []
    for written in original:
        kept = _evaluable(written, fault, where, omit)
        if not (kept := kept and _as_evaluated(kept, _NEVER_ABSENT)):
            continue
        if "Action" in kept:
            kept = _including(kept, "Action", _INCLUDED[:1])
        statements.append(kept)
    if statements != original or version_warnings(text):  # MinIO's variables need no Version
        text = _text({**document, "Version": LANGUAGE, "Statement": statements})
    if not statements:
        return BucketPolicy("", anonymous_only=False)
    parsed = policy.parse_policy(text, bucket)
    names_users = USER in json.dumps(original).lower() or any(
        one.principals != ("*",) for one in parsed
    )
    return BucketPolicy(text, names_users or not all(one.allows for one in parsed))


def is_same(one: str, other: str) -> bool:
    """Return whether two bucket policies differ at most in layout and in the order of lists."""
    with suppress(ValueError):
        return one == other or _sorted_statements(one) == _sorted_statements(other)
    return False


def _sorted_statements(text: str) -> list[Written]:
    return list(map(_sorted, _statements(json.loads(text))))


def is_generated(text: str) -> bool:
    """Return whether a bucket policy has exactly the form that an import below level 13 wrote."""
    with suppress(ValueError, LookupError, TypeError, AttributeError):
        statements = [
            {"Principal": one.pop("Principal"), **json.loads(json.dumps(one, sort_keys=True))}
            for one in json.loads(text)["Statement"]
        ]
        return text == json.dumps(
            {"Version": LANGUAGE, "Statement": statements}, separators=(",", ":")
        )
    return False


def names_imported_keys(text: str) -> bool:
    """Return whether a bucket policy has a uid such as an import below level 13 gave each key."""
    return any(int(number) in UIDS for number in re.findall(r'"(\d{10})"', text))


def _evaluable(
    written: Written, check: Callable[[Written], None], where: str, omit: Omit
) -> Written | None:
    """Return a statement, or a stricter one that `check` accepts; None is the strictest Allow."""
    try:
        check(written)
    except S3Error as error:
        fault = str(error)
    else:
        return written
    kept = {name: value for name, value in written.items() if name != "NotResource"}
    resources = _listed(written.get("Resource"))
    if written.get("Effect") == "Allow":
        kept["Resource"] = [one for one in resources if fill(one, "user") is not None]
        if kept["Resource"] not in ([], resources):
            omit(f"{where}: an Allow is left out for a resource, because {fault}")
            return _evaluable(kept, check, where, omit)
        omit(f"{where}: an Allow is left out, because {fault}")
        return None
    omit(f"{where}: a Deny applies more widely, because {fault}")
    wider = [one if fill(one, "user") else one.partition("${")[0] + "*" for one in resources]
    kept.pop("Condition", None)
    return kept | {"Resource": wider or [f"{ARN}*"]}


def _as_evaluated(written: Written, never_absent: set[str]) -> Written | None:
    """Restate the conditions, and drop the rights that MinIO does not give; None if all go."""
    conditions: dict[str, dict[str, Any]] = {}
    for operator, keys in written.get("Condition", {}).items():
        for key, value in keys.items():
            restated = _condition(operator, key, value, never_absent)
            if restated is None:
                return None
            for name, operands in restated:
                conditions.setdefault(name, {})[key] = operands
    kept = {name: value for name, value in written.items() if name != "Condition"}
    kept |= {"Condition": conditions} if conditions else {}
    names = _listed(written.get("Action")) if written["Effect"] == "Allow" else []
    idle = {
        v for v, plain in _WITHOUT_EFFECT.items() if _names(names, v) and not _names(names, plain)
    }
    if not idle:
        return kept
    names = [f"s3:{one}" for one in _ALL if _names(names, one) and one not in idle]
    return kept | {"Action": names} if names else None


def _condition(
    operator: str, key: str, value: Any, never_absent: set[str]
) -> list[tuple[str, Any]] | None:
    """Return the conditions on a key that hold when MinIO's did; None if that one never held."""
    name = key.lower()
    if name == "s3:x-amz-copy-source":  # the gateway compares it without its first slash
        return [(operator, [str(one).removeprefix("/") for one in _listed(value)])]
    ids = [one for one in map(str, _listed(value)) if FOREIGN_ID.fullmatch(one)]
    if name == "s3:versionid" and ids:
        operator = re.sub(r"Equals(IgnoreCase)?", "Like", operator)  # each has a second id in CFS
        value = [*_listed(value), *(f"*{origin_of(one)}" for one in ids)]
    (condition,) = read_conditions({operator: {key: value}})
    in_minio = condition.holds({name: ""}.get, if_deferred=False)
    if name in never_absent and condition.compare is None:
        return [] if in_minio else None
    if name not in never_absent or in_minio == condition.holds(lambda _: None, if_deferred=False):
        return [(operator, value)]
    return [(f"{operator}IfExists", value)] if in_minio else [(operator, value), ("Null", "false")]


def _with_folders(written: Written) -> Written:
    """Add `KEY/` to a restriction for exactly `KEY`, since MinIO ignores the slash."""
    field = "Resource" if "Resource" in written else "NotResource"
    patterns = _listed(written.get(field))
    folders = [f"{one}/" for one in patterns if re.fullmatch(r"[^*?/]+/[^*?]*[^*?/]", one)]
    if not (folders and _restricts(written, "Resource")):
        return written
    return written | {field: list(dict.fromkeys((*patterns, *folders)))}


def _sorted(value: Any) -> Any:
    """Sort the lists in a statement, which MinIO exports in another order each time."""
    if isinstance(value, dict):
        return {name: _sorted(inner) for name, inner in value.items()}
    return sorted(value, key=str) if isinstance(value, list) else value


def _identity_fault(written: Written) -> None:
    identity_policy.check(_text({"Statement": [written]}), knows_all_actions=False)


def _with_known_actions(written: Written) -> Written | None:
    """Return a statement with one list of actions that CFS knows; None if none is left."""
    rest = {name: value for name, value in written.items() if name not in {"Action", "NotAction"}}
    named, excepted = (
        [one for one in _listed(written.get(field)) if identity_policy.is_known(one)]
        for field in ("Action", "NotAction")
    )
    if "Action" not in written:
        return rest | ({"NotAction": excepted} if excepted else {"Action": ["s3:*"]})
    if excepted:  # older releases of MinIO take both lists in one statement
        excepted = _with_actions(rest | {"NotAction": excepted})["NotAction"]
        named = [f"s3:{one}" for one in _ALL if _names(named, one) and not _names(excepted, one)]
    return rest | {"Action": named} if named else None


def _with_actions(written: Written) -> Written:
    """Add the actions that MinIO takes those of a statement to include."""
    field = "Action" if "Action" in written else "NotAction"
    # The gateway itself applies a Deny of an action to all versions.
    is_denial = written["Effect"] == "Deny" and field == "Action"
    pairs = (*_INCLUDED, *(() if is_denial else actions.OF_VERSION.items()))
    pairs += _SHARING if _restricts(written, "Action") else ()
    return _including(written | {field: _listed(written[field])}, field, pairs)


def _including(written: Written, field: str, pairs: Iterable[tuple[str, str]]) -> Written:
    names = list(_listed(written[field]))
    for named, included in pairs:
        if _names(names, named) and not _names(names, included):
            names.append(f"s3:{included}")
    return written if names == _listed(written[field]) else written | {field: names}


def _with_buckets(written: Written) -> list[Written]:
    """Add the buckets that MinIO takes the resources of a statement to include."""
    field = "Resource" if "Resource" in written else "NotResource"
    patterns, excepts = _listed(written.get(field)), "NotAction" in written
    names = _listed(written["NotAction" if excepts else "Action"])
    on_buckets = [
        f"s3:{one}" for one in sorted(actions.ON_BUCKETS) if _names(names, one) != excepts
    ]
    whole = (found[1] for pattern in patterns if (found := _WHOLE_BUCKET.fullmatch(pattern)))
    buckets = [one for one in dict.fromkeys(whole) if one not in patterns]
    if not (on_buckets and buckets):
        return [written]
    is_simple = all(map(_SIMPLE_BUCKET.fullmatch, buckets))
    if is_simple or (field == "NotResource" and _restricts(written, "Resource")):
        return [written | {field: [*patterns, *buckets]}]
    if field == "NotResource":
        return [written]
    rest = {name: written[name] for name in ("Effect", "Principal", "Condition") if name in written}
    return [written, rest | {"Action": on_buckets, "Resource": buckets}]


def _restricts(written: Written, field: str) -> bool:
    """Return whether a longer list in a field, or in its negation, would allow less."""
    return bool(written["Effect"] == "Deny") == (field in written)


def _names(patterns: list[str], action: str) -> bool:
    return any(matches(pattern.lower(), f"s3:{action}".lower()) for pattern in patterns)


def _is_about_s3(written: Written) -> bool:
    return "NotAction" in written or any(map(identity_policy.is_action, written["Action"]))


def _bucket_in(resource: str) -> str:
    return re.sub(r"\$\{.*?\}", "*", resource.removeprefix(ARN)).partition("/")[0]


def _statements(document: Document) -> Iterator[Written]:
    """Yield a policy's statements without the empty elements that MinIO writes."""
    for written in _listed(document.get("Statement")):
        yield {name: value for name, value in written.items() if value}


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _text(document: Document) -> str:
    return json.dumps({"Version": LANGUAGE, **document}, separators=(",", ":"), ensure_ascii=False)
