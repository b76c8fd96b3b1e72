"""Verifies the signed POST policy that authorizes an upload from an HTML form.

    {"expiration": "2030-01-01T00:00:00Z", "conditions": [
        {"bucket": "photos"}, ["eq", "$acl", "private"], ["starts-with", "$key", "ann/"],
        ["content-length-range", 1, 1048576]]}

Every field needs a condition, except the signature fields, checksums, and `x-ignore-*`.
A condition on the key may match either before or after `${filename}` is substituted.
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
from cfs.fs.gateway.s3.auth.signed import ALGORITHM, KeyOf, Signed, require_key
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.form import Form

_EXEMPT = {"policy", "signature", "x-amz-signature", "awsaccesskeyid", "file"}
_EXEMPT_PREFIXES = ("x-ignore-", "x-amz-checksum-")


def verify_form(form: Form, bucket: str, key_of: KeyOf, now_s: float) -> Signed | None:
    """Verify an upload form's signature and POST policy; return None if it has no policy.

    Raises S3Error.
    """
    fields = form.fields
    if "policy" not in fields:
        return None
    signed = _signed(fields, key_of)
    try:
        policy = _read(fields["policy"])
        if now_s > _expiration_s(policy):
            raise S3Error("AccessDenied", "Invalid according to Policy: Policy expired.")
        _enforce(policy, form, {**fields, "bucket": bucket})
    except RecursionError:  # while parsing the policy or quoting part of it
        raise _malformed("it is nested too deeply") from None
    return signed


def _signed(fields: dict[str, str], key_of: KeyOf) -> Signed:
    policy = fields["policy"].encode("utf-8", "surrogateescape")
    if "x-amz-signature" in fields:
        access, *scope = fields.get("x-amz-credential", "").split("/")
        if fields.get("x-amz-algorithm") != ALGORITHM or len(scope) != 4:
            raise S3Error(
                "InvalidRequest",
                (
                    f"x-amz-algorithm must be {ALGORITHM}, and x-amz-credential must be "
                    "ACCESS/DATE/REGION/s3/aws4_request"
                ),
            )
        key = require_key(key_of, access)
        digest = hmac.new(signing_key(key.secret, *scope[:2]), policy, hashlib.sha256)
        expected, provided = digest.hexdigest(), fields["x-amz-signature"]
    elif "signature" in fields and "awsaccesskeyid" in fields:
        key = require_key(key_of, fields["awsaccesskeyid"])
        old = hmac.new(key.secret.encode(), policy, hashlib.sha1)
        expected, provided = base64.b64encode(old.digest()).decode(), fields["signature"]
    else:
        raise S3Error("InvalidArgument", "a form with a policy must also have a signature")
    if not hmac.compare_digest(expected.encode(), provided.encode("utf-8", "surrogateescape")):
        raise S3Error(
            "SignatureDoesNotMatch",
            "the signature does not match the form's policy",
            AWSAccessKeyId=key.access,
        )
    return Signed(key=key)


def _read(policy: str) -> dict[str, Any]:
    try:
        document = json.loads(base64.b64decode(policy, validate=True))
    except (binascii.Error, ValueError):
        raise _malformed("it is not base64-encoded JSON") from None
    if not isinstance(document, dict) or not isinstance(document.get("conditions"), list):
        raise _malformed("it has no list of conditions")
    return document


def _expiration_s(policy: dict[str, Any]) -> float:
    expiration = policy.get("expiration")
    if isinstance(expiration, str) and "T" in expiration:
        with suppress(ValueError):
            end = datetime.fromisoformat(expiration)
            return (end if end.tzinfo else end.replace(tzinfo=UTC)).timestamp()
    raise _malformed(f"its expiration must be a time like 2030-01-01T00:00:00Z, not {expiration}")


def _enforce(policy: dict[str, Any], form: Form, values: dict[str, str]) -> None:
    covered = set(_EXEMPT)
    for condition in policy["conditions"]:
        match condition:
            case ["content-length-range", int(min_bytes), int(max_bytes)]:
                form.file.min_bytes, form.file.max_bytes = min_bytes, max_bytes
                continue
            case [str(how), str(name), str(wanted)] if how.lower() in {"eq", "starts-with"}:
                name = name.removeprefix("$").lower()
            case dict() if len(condition) == 1 and isinstance(
                operand := [*condition.values()][-1], str
            ):
                how, name, wanted = "eq", next(iter(condition)).lower(), operand
            case _:
                raise _malformed(f"{json.dumps(condition)} is not a valid condition")
        covered.add(name)
        given = {values.get(name, ""), *([form.key] if name == "key" else [])}
        forms = {wanted, re.sub(r"\\(.)", r"\1", wanted)}  # `\$` may stand for a dollar
        holds = str.__eq__ if how.lower() == "eq" else str.startswith
        if not any(holds(value, operand) for value in given for operand in forms):
            raise S3Error(
                "AccessDenied",
                f"Invalid according to Policy: Policy Condition failed: {json.dumps(condition)}",
            )
    extra = sorted(n for n in values if n not in covered and not n.startswith(_EXEMPT_PREFIXES))
    if extra:
        raise S3Error(
            "AccessDenied", f"Invalid according to Policy: Extra input fields: {', '.join(extra)}"
        )


def _malformed(reason: str) -> S3Error:
    return S3Error("InvalidPolicyDocument", f"the form's policy cannot be read: {reason}")
