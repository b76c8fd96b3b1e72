"""Parses and evaluates the conditions of bucket policy statements.

    "Condition": {
        "IpAddress": {"aws:SourceIp": "10.0.0.0/8"}, "Bool": {"aws:SecureTransport": true}}

A statement applies if all its conditions hold, and a condition holds if any of its values matches.
A key that the request lacks equals no value; with the operator suffix `IfExists`, the condition
then holds. Unknown operators and keys are refused when a policy is stored, so none is ever ignored.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from ipaddress import ip_address, ip_network
from operator import eq, ge, gt, le, lt
from typing import Any, NamedTuple

from cfs.fs.gateway.s3.api.members import APPLIED
from cfs.fs.gateway.s3.auth.condition_keys import BY_OPERATOR, Deferred, Values, is_known
from cfs.fs.gateway.s3.auth.policy_variables import USER, fill, literal
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.scalars import read_decimal, read_iso_date
from cfs.fs.gateway.s3.protocol.wildcards import matches

Holds = Callable[[str, str], bool]
"""Compares an S3 request's value with an operand of a policy condition."""

_PREFIX_MIN = {4: 8, 6: 32}
"""By IP version: the shortest network prefix that does not count as public."""


def is_like(actual: str, operand: str, values: Values) -> bool:
    """Return whether a string matches a pattern with wildcards and policy variables."""
    pattern = fill(operand, _user(values), literal)
    return pattern is not None and _fits_filled(actual, pattern)


def _fits_filled(actual: str, pattern: str) -> bool:
    return matches(pattern, literal(actual))


def _is_in(actual: str, operand: str) -> bool:
    try:
        return ip_address(actual) in ip_network(operand, strict=False)
    except ValueError:
        return False


def _user(values: Values) -> str | None:
    name = values(USER)
    return name if isinstance(name, str) else None


def _number(text: str) -> float | None:
    try:
        number = float(text)
    except ValueError:
        return None
    return number if math.isfinite(number) else None


def _seconds(text: str) -> float | None:
    """Parse a date of a policy: ISO 8601, or seconds since 1970."""
    if (seconds := read_decimal(text)) is not None:
        return seconds
    date = read_iso_date(text)
    return None if date is None else date.timestamp()


def _ordered(read: Callable[[str], float | None], compare: Callable[[float, float], bool]) -> Holds:
    def holds(actual: str, operand: str) -> bool:
        left, right = read(actual), read(operand)
        return left is not None and right is not None and compare(left, right)

    return holds


_READERS = {"numeric": _number, "date": _seconds}
_ORDERS = {
    "equals": eq,
    "lessthan": lt,
    "lessthanequals": le,
    "greaterthan": gt,
    "greaterthanequals": ge,
}
_OPERATORS: dict[str, Holds] = {
    "stringequals": lambda has, operands: has == operands,
    "stringequalsignorecase": lambda has, operands: has.lower() == operands.lower(),
    "stringlike": _fits_filled,
    "bool": lambda has, operands: has == operands.lower(),
    "ipaddress": _is_in,
    **{
        kind + order: _ordered(read, compare)
        for kind, read in _READERS.items()
        for order, compare in _ORDERS.items()
    },
}
_NEGATED = {
    "stringnotequals": "stringequals",
    "stringnotequalsignorecase": "stringequalsignorecase",
    "stringnotlike": "stringlike",
    "notipaddress": "ipaddress",
    "numericnotequals": "numericequals",
    "datenotequals": "dateequals",
}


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
        kind = next((kind for kind in _READERS if self.operator.startswith(kind)), self.operator)
        if self.key not in BY_OPERATOR.get(kind, [self.key]):
            problem = f"{self.operator} compares only {', '.join(BY_OPERATOR[kind])}"
        elif self.key.startswith("s3:x-amz-grant-") and self.key[3:] not in APPLIED["PutObjectAcl"]:
            problem = "there is no such header"
        elif not self.operands:
            problem = "it needs at least one value"
        elif kind in {"bool", "null"} and not {s.lower() for s in self.operands} <= {
            "true",
            "false",
        }:
            problem = "its value must be true or false"
        elif kind in _READERS and None in map(_READERS[kind], self.operands):
            wanted = "a date like 2030-01-01T00:00:00Z" if kind == "date" else "a number"
            problem = f"its value must be {wanted}"
        elif self.key == "aws:sourceip" and kind != "ipaddress" and "/" in "".join(self.operands):
            problem = "networks are compared by IpAddress and NotIpAddress"
        else:
            return
        raise S3Error("MalformedPolicy", f"the condition on {self.key} cannot hold: {problem}")

    def holds(self, values: Values, *, if_deferred: bool) -> bool:
        """Return whether an S3 request satisfies the policy condition."""
        actual = values(self.key)
        if isinstance(actual, Deferred):
            return if_deferred
        if self.compare is None:
            return str(actual is None).lower() in map(str.lower, self.operands)
        if actual is None:
            return self.if_exists or self.negated
        quote = literal if self.compare is _fits_filled else str
        filled = (fill(operand, _user(values), quote) for operand in self.operands)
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
    if not is_known(key):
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


def _check_network(text: str) -> None:
    try:
        ip_network(text, strict=False)
    except ValueError:
        raise S3Error("MalformedPolicy", f"{text} is not an IP address or network") from None
