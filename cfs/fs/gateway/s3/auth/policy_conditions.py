"""Parses and evaluates the conditions of bucket policy statements.

    "Condition": {
        "IpAddress": {"aws:SourceIp": "10.0.0.0/8"}, "Bool": {"aws:SecureTransport": true}}

A statement applies if all its conditions hold, and a condition holds if any of its values matches.
A key that the request lacks equals no value; with the operator suffix `IfExists`, the condition
then holds. Unknown operators and keys are refused when a policy is stored, so none is ever ignored.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple
from urllib.parse import unquote

from cfs.fs.gateway.s3.api.members import APPLIED
from cfs.fs.gateway.s3.auth.policy_variables import USER, fill, literal
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request
from cfs.fs.gateway.s3.protocol.wildcards import matches

Values = Callable[[str], str | None]
"""Callback that returns an S3 request's value for a condition key, or None if absent."""
Holds = Callable[[str, str], bool]
"""Compares an S3 request's value with an operand of a policy condition."""

_HEADERS = {"aws:referer": "referer", "aws:useragent": "user-agent"}
_QUERY = {
    "s3:prefix": "prefix",
    "s3:delimiter": "delimiter",
    "s3:max-keys": "max-keys",
    "s3:versionid": "versionId",
}
_OTHERS = {"aws:securetransport", "aws:sourceip", USER, "s3:x-amz-copy-source"}
_SENT = re.compile(
    r"s3:x-amz-(acl|content-sha256|grant-[a-z-]+|metadata-directive|server-side-encryption"
    r"|storage-class)"
)
_PREFIX_MIN = {4: 8, 6: 32}
"""By IP version: the shortest network prefix that does not count as public."""


def value_of(request: S3Request, name: str) -> str | None:
    """Return an S3 request's value for a lower-case policy condition key."""
    if name == "s3:versionid":
        return request.query.get("versionId") or None
    if name in _QUERY:  # a parameter that the operation does not apply must not meet a condition
        return (
            request.query.get(_QUERY[name]) if _QUERY[name] in APPLIED[request.operation] else None
        )
    if name == "aws:securetransport":
        return str(request.http.secure).lower()
    if name == "aws:sourceip":
        return request.http.peer
    if name == USER:
        return None if request.user is None else request.user.user
    value = request.headers.get(_HEADERS.get(name, name.removeprefix("s3:")))
    if value is not None and name == "s3:x-amz-copy-source":
        return unquote(value).removeprefix("/")
    return value


def is_like(actual: str, operand: str, values: Values) -> bool:
    """Return whether a string matches a pattern with wildcards and policy variables."""
    pattern = fill(operand, values(USER), literal)
    return pattern is not None and _fits_filled(actual, pattern)


def _fits_filled(actual: str, pattern: str) -> bool:
    return matches(pattern, literal(actual))


def _is_in(actual: str, operand: str) -> bool:
    try:
        return ip_address(actual) in ip_network(operand, strict=False)
    except ValueError:
        return False


def _by_number(compare: Callable[[float, float], bool]) -> Holds:
    def holds(actual: str, operand: str) -> bool:
        try:
            return compare(float(actual), float(operand))
        except ValueError:
            return False

    return holds


_OPERATORS: dict[str, Holds] = {
    "stringequals": lambda has, operands: has == operands,
    "stringequalsignorecase": lambda has, operands: has.lower() == operands.lower(),
    "stringlike": _fits_filled,
    "bool": lambda has, operands: has == operands.lower(),
    "ipaddress": _is_in,
    "numericequals": _by_number(lambda has, operands: has == operands),
    "numericlessthan": _by_number(lambda has, operands: has < operands),
    "numericlessthanequals": _by_number(lambda has, operands: has <= operands),
    "numericgreaterthan": _by_number(lambda has, operands: has > operands),
    "numericgreaterthanequals": _by_number(lambda has, operands: has >= operands),
}
_NEGATED = {
    "stringnotequals": "stringequals",
    "stringnotequalsignorecase": "stringequalsignorecase",
    "stringnotlike": "stringlike",
    "notipaddress": "ipaddress",
    "numericnotequals": "numericequals",
}
_KEY_OF_KIND = {
    "bool": "aws:securetransport",
    "ipaddress": "aws:sourceip",
    "numeric": "s3:max-keys",
}
"""The one condition key that bucket policies support for each non-string operator type."""


class Condition(NamedTuple):
    """A bucket policy condition: one operator applied to one key."""

    key: str
    operands: tuple[str, ...]
    compare: Holds | None
    """The comparison function; None for the Null operator, which tests for absence."""
    negated: bool
    if_exists: bool
    operator: str
    """A bucket policy condition's operator in lower case, without negation or `IfExists`."""

    def check(self) -> None:
        """Refuse a bucket policy condition that no request could meet. Raises MalformedPolicy."""
        kind = "numeric" if self.operator.startswith("numeric") else self.operator
        if _KEY_OF_KIND.get(kind, self.key) != self.key:
            problem = f"{self.operator} compares only {_KEY_OF_KIND[kind]}"
        elif self.key.startswith("s3:x-amz-grant-") and self.key[3:] not in APPLIED["PutObjectAcl"]:
            problem = "there is no such header"
        elif not self.operands:
            problem = "it needs at least one value"
        elif kind in {"bool", "null"} and not {s.lower() for s in self.operands} <= {
            "true",
            "false",
        }:
            problem = "its value must be true or false"
        elif kind == "numeric" and not all(map(_is_number, self.operands)):
            problem = "its value must be a number"
        elif self.key == "aws:sourceip" and kind != "ipaddress" and "/" in "".join(self.operands):
            problem = "networks are compared by IpAddress and NotIpAddress"
        else:
            return
        raise S3Error("MalformedPolicy", f"the condition on {self.key} cannot hold: {problem}")

    def holds(self, values: Values) -> bool:
        """Return whether an S3 request satisfies the policy condition."""
        actual = values(self.key)
        if self.compare is None:
            return str(actual is None).lower() in map(str.lower, self.operands)
        if actual is None:
            return self.if_exists or self.negated
        quote = literal if self.compare is _fits_filled else str
        filled = (fill(operand, values(USER), quote) for operand in self.operands)
        return (
            any(item is not None and self.compare(actual, item) for item in filled) != self.negated
        )

    @property
    def keeps_to_networks(self) -> bool:
        """Whether the condition limits source addresses to networks that AWS deems non-public."""
        if self.key != "aws:sourceip" or self.compare is not _is_in or self.negated:
            return False
        networks = (ip_network(operand, strict=False) for operand in self.operands)
        return all(item.prefixlen >= _PREFIX_MIN[item.version] for item in networks)


def read_conditions(block: Any) -> tuple[Condition, ...]:
    """Read the conditions of a bucket policy statement. Raises MalformedPolicy."""
    if not isinstance(block, dict) or not all(isinstance(item, dict) for item in block.values()):
        raise S3Error("MalformedPolicy", 'Condition must be {"OPERATOR": {"KEY": VALUE}}')
    return tuple(
        _condition(operator, key, value)
        for operator, keys in block.items()
        for key, value in keys.items()
    )


def _condition(operator: str, key: str, value: Any) -> Condition:
    name = operator.lower()
    if_exists = name.endswith("ifexists")
    name = name.removesuffix("ifexists")
    plain = _NEGATED.get(name, name)
    if plain not in _OPERATORS and plain != "null":
        raise S3Error("MalformedPolicy", f"conditions with {operator} are not supported")
    key = key.lower()
    if not (key in _HEADERS or key in _QUERY or key in _OTHERS or _SENT.fullmatch(key)):
        raise S3Error("MalformedPolicy", f"conditions on {key} are not supported")
    texts = tuple(_text(item) for item in (value if isinstance(value, list) else [value]))
    if plain == "ipaddress":
        for text in texts:
            _check_network(text)
    return Condition(key, texts, _OPERATORS.get(plain), name in _NEGATED, if_exists, plain)


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | int | float):
        return str(value)
    raise S3Error("MalformedPolicy", "a condition value must be a string, a number or a boolean")


def _is_number(text: str) -> bool:
    try:
        return math.isfinite(float(text))
    except ValueError:
        return False


def _check_network(text: str) -> None:
    try:
        ip_network(text, strict=False)
    except ValueError:
        raise S3Error("MalformedPolicy", f"{text} is not an IP address or network") from None
