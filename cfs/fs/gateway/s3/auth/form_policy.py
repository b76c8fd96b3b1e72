"""Who may upload by a form, and what: the policy in the form, signed by whoever made it.

    {"expiration": "2030-01-01T00:00:00Z", "conditions": [
        {"bucket": "photos"}, ["eq", "$acl", "private"], ["starts-with", "$key", "ann/"],
        ["content-length-range", 1, 1048576]]}

Every field has a condition, but for the signature's own, checksums, and `x-ignore-*`.
One on the key holds with `${filename}` as it stands, or with the file's name in its place.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import json
import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from cfs.fs.gateway.s3.auth.signature import signing_key
from cfs.fs.gateway.s3.auth.signed import ALGORITHM, KeyOf, Signed, known
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.form import Form

_FREE = {"policy", "signature", "x-amz-signature", "awsaccesskeyid", "file"}
_FREE_PREFIXES = ("x-ignore-", "x-amz-checksum-")


def verify_form(form: Form, bucket: str, key_of: KeyOf, now_s: float) -> Signed | None:
    """Check a form's signature and hold it against its policy; None: it has neither.

    Raises S3Error.
    """
    fields = form.fields
    if "policy" not in fields:
        return None
    signed = _signed(fields, key_of)
    try:
        policy = _read(fields["policy"])
        if now_s > _end_s(policy):
            raise S3Error("AccessDenied", "Invalid according to Policy: Policy expired.")
        _hold(policy, form, {**fields, "bucket": bucket})
    except RecursionError:  # in reading it, or in quoting a part of it
        raise _malformed("it is nested too deeply") from None
    return signed


def _signed(fields: dict[str, str], key_of: KeyOf) -> Signed:
    policy = fields["policy"].encode("utf-8", "surrogateescape")
    if "x-amz-signature" in fields:
        access, *scope = fields.get("x-amz-credential", "").split("/")
        if fields.get("x-amz-algorithm") != ALGORITHM or len(scope) != 4:
            raise S3Error("InvalidRequest", f"x-amz-algorithm is {ALGORITHM}, and the credential "
                          "ACCESS/DATE/REGION/s3/aws4_request")  # fmt: skip
        key = known(key_of, access)
        digest = hmac.new(signing_key(key.secret, *scope[:2]), policy, hashlib.sha256)
        right, said = digest.hexdigest(), fields["x-amz-signature"]
    elif "signature" in fields and "awsaccesskeyid" in fields:
        key = known(key_of, fields["awsaccesskeyid"])
        old = hmac.new(key.secret.encode(), policy, hashlib.sha1)
        right, said = base64.b64encode(old.digest()).decode(), fields["signature"]
    else:
        raise S3Error("InvalidArgument", "a form with a policy has a signature, too")
    if not hmac.compare_digest(right.encode(), said.encode("utf-8", "surrogateescape")):
        raise S3Error("SignatureDoesNotMatch", "the policy is not the one that was signed",
                      AWSAccessKeyId=key.access)  # fmt: skip
    return Signed(key=key)


def _read(policy: str) -> dict[str, Any]:
    try:
        found = json.loads(base64.b64decode(policy, validate=True))
    except (binascii.Error, ValueError):
        raise _malformed("it is no JSON in base64") from None
    if not isinstance(found, dict) or not isinstance(found.get("conditions"), list):
        raise _malformed("it lacks its conditions")
    return found


def _end_s(policy: dict[str, Any]) -> float:
    said = policy.get("expiration")
    if isinstance(said, str) and "T" in said:
        with suppress(ValueError):
            end = datetime.fromisoformat(said)
            return (end if end.tzinfo else end.replace(tzinfo=UTC)).timestamp()
    raise _malformed(f"its expiration is a time as 2030-01-01T00:00:00Z, not {said}")


def _hold(policy: dict[str, Any], form: Form, values: dict[str, str]) -> None:
    covered = set(_FREE)
    for condition in policy["conditions"]:
        match condition:
            case ["content-length-range", int(least), int(most)]:
                form.file.least, form.file.most = least, most
                continue
            case [str(how), str(name), str(wanted)] if how.lower() in {"eq", "starts-with"}:
                name = name.removeprefix("$").lower()
            case dict() if len(condition) == 1 and isinstance(
                one := [*condition.values()][-1], str
            ):
                how, name, wanted = "eq", next(iter(condition)).lower(), one
            case _:
                raise _malformed(f"{json.dumps(condition)} is no condition")
        covered.add(name)
        given = {values.get(name, ""), *([form.key] if name == "key" else [])}
        forms = {wanted, re.sub(r"\\(.)", r"\1", wanted)}  # `\$` may stand for a dollar
        holds = str.__eq__ if how.lower() == "eq" else str.startswith
        if not any(holds(value, one) for value in given for one in forms):
            raise S3Error(
                "AccessDenied",
                f"Invalid according to Policy: Policy Condition failed: {json.dumps(condition)}",
            )
    extra = sorted(n for n in values if n not in covered and not n.startswith(_FREE_PREFIXES))
    if extra:
        raise S3Error(
            "AccessDenied", f"Invalid according to Policy: Extra input fields: {', '.join(extra)}"
        )


def _malformed(why: str) -> S3Error:
    return S3Error("InvalidPolicyDocument", f"the form's policy cannot be read: {why}")
