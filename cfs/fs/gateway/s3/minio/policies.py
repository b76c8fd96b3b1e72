"""Restates MinIO's policies where AWS, and so CFS, would read them differently.

MinIO takes some actions to include others, and a pattern such as `BUCKET/*` to include the bucket
itself. The policy of a user or a key gets those actions and buckets added. A bucket's policy keeps
its text, unless that would allow more than MinIO did.

An Allow that CFS cannot evaluate is left out, and such a Deny is applied without the part in
question. Both are reported.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from cfs.core.api.s3_users import BUILT_IN, UIDS
from cfs.fs.gateway.s3.auth import actions, identity_policy, policy
from cfs.fs.gateway.s3.auth.policy import ARN
from cfs.fs.gateway.s3.auth.policy_checks import check_operands
from cfs.fs.gateway.s3.auth.policy_variables import LANGUAGE, USER, fill
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.wildcards import matches

_ALL = sorted({*actions.ON_OBJECTS, *actions.ON_BUCKETS, actions.LIST_BUCKETS})
_INCLUDED = (("GetObjectVersion", "GetObject"), ("ListBucket", "ListBucketVersions"))
"""Pairs of actions, of which MinIO takes the first to include the second. `OF_VERSION` has more."""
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
        if known and (kept := _evaluable(known, _identity_fault, where, omit)):
            statements += _with_buckets(_with_actions(kept))
    return _text({"Statement": statements})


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
        if (kept := _evaluable(written, fault, where, omit)) is None:
            continue
        restated = _with_buckets(kept)
        if _restricts(kept, "Resource"):
            statements += restated
        else:
            statements.append(kept)
            if restated != [kept]:
                omit(f"{where}: an Allow for {bucket}/* does not cover the bucket itself in CFS")
    if statements != original:
        text = _text({**document, "Statement": statements})
    if not statements:
        return BucketPolicy("", anonymous_only=False)
    parsed = policy.parse_policy(text, bucket)
    names_users = USER in text.lower() or any(one.principals != ("*",) for one in parsed)
    return BucketPolicy(text, names_users or not all(one.allows for one in parsed))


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
    names = list(_listed(written[field]))
    # The gateway itself applies a Deny of an action to all versions.
    is_denial = written["Effect"] == "Deny" and field == "Action"
    for named, included in (*_INCLUDED, *(() if is_denial else actions.OF_VERSION.items())):
        if _names(names, named) and not _names(names, included):
            names.append(f"s3:{included}")
    return written | {field: names}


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
