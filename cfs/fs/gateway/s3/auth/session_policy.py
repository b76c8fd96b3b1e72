"""Accepts session policies, which restrict a temporary key to a part of its source's rights."""

from __future__ import annotations

import msgspec

from cfs.core.api.s3 import Key
from cfs.fs.gateway.s3.auth import identity_policy, policy_checks
from cfs.fs.gateway.s3.auth.sessions import TemporaryKey
from cfs.fs.gateway.s3.protocol.errors import S3Error

POLICY_BYTES_MAX = 4096
"""For all policies of a chain, without whitespace: the token then fits a proxy's header of 8 KB."""


def accept(text: str, key: Key | None) -> str:
    """Check a policy for a session that `key` requests, and return it without whitespace.

    Raises MalformedPolicyDocument, PackedPolicyTooLarge.
    """
    try:
        policy_checks.check_document(text)
        packed = msgspec.json.format(text, indent=-1)
        _check_size(packed, *(key.session.policies if isinstance(key, TemporaryKey) else ()))
        identity_policy.check(packed, knows_all_actions=False)  # last: it stays in a cache
    except S3Error as error:
        if error.name != "MalformedPolicy":
            raise
        raise S3Error("MalformedPolicyDocument", str(error)) from None
    return packed


def _check_size(*policies: str) -> None:
    if (size := len("".join(policies).encode())) > POLICY_BYTES_MAX:
        message = f"the session's policies have {size} bytes; the limit is {POLICY_BYTES_MAX}"
        raise S3Error("PackedPolicyTooLarge", message)
