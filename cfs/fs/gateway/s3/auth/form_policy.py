"""Verifies the signed POST policy that authorizes an upload from an HTML form.

    {"expiration": "2030-01-01T00:00:00Z", "conditions": [
        {"bucket": "photos"}, ["eq", "$acl", "private"], ["starts-with", "$key", "ann/"],
        ["content-length-range", 1, 1048576]]}

Every field needs a condition, except the signature fields, checksums, and `x-ignore-*`.
A condition may match either before or after `${filename}` is substituted. Applications write these
documents by hand, so whatever Amazon S3 or MinIO reads is read too: sizes as text or as floats,
several fields in one object, trailing commas, and base64 in lines.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import json
import math
import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from cfs.fs.gateway.s3.auth.signature import signing_key
from cfs.fs.gateway.s3.auth.signed import ALGORITHM, KeyOf, Signed, require_key
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.form import Form
from cfs.fs.gateway.s3.protocol.scalars import read_decimal

_EXEMPT = {"policy", "signature", "x-amz-signature", "awsaccesskeyid", "file"}
_EXEMPT_PREFIXES = ("x-ignore-", "x-amz-checksum-")
_NOT_JSON = re.compile(rb'("(?:[^"\\]|\\.)*+"?)|,\s*+(?=[\]}])', re.DOTALL)
"""Matches a string, which may have the escape `\\$`, or a comma that ends a list."""
_ESCAPE = re.compile(rb"\\(\$)|(\\.)", re.DOTALL)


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
        _enforce(policy, form, bucket)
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
        text = base64.b64decode("".join(policy.split()), validate=True)
        document = json.loads(_NOT_JSON.sub(lambda m: _ESCAPE.sub(rb"\1\2", m[1] or b""), text))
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


def _enforce(policy: dict[str, Any], form: Form, bucket: str) -> None:
    values, filled = form.fields | {"bucket": bucket}, form.filled | {"bucket": bucket}
    covered = set(_EXEMPT)
    for condition in policy["conditions"]:
        match condition:
            case [str(how), least, most] if how.lower() == "content-length-range":
                form.file.min_bytes = max(form.file.min_bytes, _size(least))
                form.file.max_bytes = min(form.file.max_bytes, _size(most))
                continue
            case [str(how), str(name), wanted] if how.lower() in {"eq", "starts-with"}:
                how, operands = how.lower(), {name.removeprefix("$"): wanted}
            case dict() if condition:
                how, operands = "eq", condition
            case _:
                raise _malformed(f"{json.dumps(condition)} is not a valid condition")
        for field, wanted in operands.items():
            if type(wanted) not in {str, int}:
                raise _malformed(f"{json.dumps(condition)} is not a valid condition")
            covered.add(name := field.lower())
            if not _holds(how, name, str(wanted), values.get(name, ""), filled.get(name, "")):
                failed = f"Policy Condition failed: {json.dumps(condition)}"
                raise S3Error("AccessDenied", f"Invalid according to Policy: {failed}")
    extra = sorted(n for n in values if n not in covered and not n.startswith(_EXEMPT_PREFIXES))
    if extra:
        raise S3Error(
            "AccessDenied", f"Invalid according to Policy: Extra input fields: {', '.join(extra)}"
        )


def _holds(how: str, name: str, wanted: str, sent: str, filled: str) -> bool:
    operands = (wanted, re.sub(r"\\(.)", r"\1", wanted))  # `\$` may stand for a dollar
    if how == "eq":
        return sent in operands or filled in operands
    if name == "content-type":  # of a list of types, a browser takes the last
        kinds = re.sub(r'"[^"\\]*"', "", filled).split(",")
        return filled.startswith(operands) and all(
            k.strip().startswith(operands) for k in kinds[1:]
        )
    return sent.startswith(operands) or filled.startswith(operands)


def _size(bound: object) -> int:
    size = read_decimal(bound.strip()) if isinstance(bound, str) else bound
    if isinstance(size, bool) or not isinstance(size, int | float) or not 0 <= size < math.inf:
        raise _malformed(f"content-length-range takes numbers of bytes, not {json.dumps(bound)}")
    return int(size)


def _malformed(reason: str) -> S3Error:
    return S3Error("InvalidPolicyDocument", f"the form's policy cannot be read: {reason}")
