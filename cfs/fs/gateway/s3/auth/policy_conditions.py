"""Conditions of bucket policies: what must be so of a request for a statement to speak of it.

    "Condition": {
        "IpAddress": {"aws:SourceIp": "10.0.0.0/8"}, "Bool": {"aws:SecureTransport": true}}

All conditions of a statement must hold, and of the values of one any. What a request does not have
is equal to nothing; with `IfExists` behind the operator's name it does not count. Names that are
not known here are refused when a policy is put, so none is ever ignored.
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
from cfs.fs.gateway.s3.protocol.request import Ask
from cfs.fs.gateway.s3.protocol.wildcards import fits

Values = Callable[[str], str | None]
"""Gives what a request has by a name; None: nothing."""
Holds = Callable[[str, str], bool]
"""Compares what a request has with what a condition says."""

_HEADERS = {"aws:referer": "referer", "aws:useragent": "user-agent"}
_QUERY = {
    "s3:prefix": "prefix", "s3:delimiter": "delimiter", "s3:max-keys": "max-keys",
    "s3:versionid": "versionId",
}  # fmt: skip
_OTHERS = {"aws:securetransport", "aws:sourceip", USER, "s3:x-amz-copy-source"}
_SENT = re.compile(
    r"s3:x-amz-(acl|content-sha256|grant-[a-z-]+|metadata-directive|server-side-encryption"
    r"|storage-class)"
)
_PREFIX_MIN = {4: 8, 6: 32}
"""By version of IP: the widest network that is not the public."""


def value_of(ask: Ask, name: str) -> str | None:
    """Give what a request has by the name of a condition's key, in small letters."""
    if name == "s3:versionid":
        return ask.query.get("versionId") or None
    if name in _QUERY:  # a parameter that the operation does not apply must not meet a condition
        return ask.query.get(_QUERY[name]) if _QUERY[name] in APPLIED[ask.operation] else None
    if name == "aws:securetransport":
        return str(ask.request.secure).lower()
    if name == "aws:sourceip":
        return ask.request.peer
    if name == USER:
        return None if ask.user is None else ask.user.user
    found = ask.headers.get(_HEADERS.get(name, name.removeprefix("s3:")))
    if found is not None and name == "s3:x-amz-copy-source":
        return unquote(found).removeprefix("/")
    return found


def is_like(has: str, said: str, values: Values) -> bool:
    """Tell whether a text fits a pattern with wildcards and variables."""
    pattern = fill(said, values(USER), literal)
    return pattern is not None and _fits_filled(has, pattern)


def _fits_filled(has: str, pattern: str) -> bool:
    return fits(pattern, literal(has))


def _is_in(has: str, said: str) -> bool:
    try:
        return ip_address(has) in ip_network(said, strict=False)
    except ValueError:
        return False


def _by_number(compare: Callable[[float, float], bool]) -> Holds:
    def holds(has: str, said: str) -> bool:
        try:
            return compare(float(has), float(said))
        except ValueError:
            return False

    return holds


_OPERATORS: dict[str, Holds] = {
    "stringequals": lambda has, said: has == said,
    "stringequalsignorecase": lambda has, said: has.lower() == said.lower(),
    "stringlike": _fits_filled,
    "bool": lambda has, said: has == said.lower(),
    "ipaddress": _is_in,
    "numericequals": _by_number(lambda has, said: has == said),
    "numericlessthan": _by_number(lambda has, said: has < said),
    "numericlessthanequals": _by_number(lambda has, said: has <= said),
    "numericgreaterthan": _by_number(lambda has, said: has > said),
    "numericgreaterthanequals": _by_number(lambda has, said: has >= said),
}
_NEGATED = {
    "stringnotequals": "stringequals", "stringnotequalsignorecase": "stringequalsignorecase",
    "stringnotlike": "stringlike", "notipaddress": "ipaddress", "numericnotequals": "numericequals",
}  # fmt: skip
_KEY_OF_KIND = {
    "bool": "aws:securetransport", "ipaddress": "aws:sourceip", "numeric": "s3:max-keys",
}  # fmt: skip
"""The one key that has a value of each type other than text."""


class Condition(NamedTuple):
    """One operator with one key."""

    key: str
    said: tuple[str, ...]
    compare: Holds | None
    """None: `said` is whether the request has nothing by that name."""
    negated: bool
    if_exists: bool
    operator: str
    """In small letters, without its negation and `IfExists`."""

    def check(self) -> None:
        """Refuse a comparison that no request could meet. Raises MalformedPolicy."""
        kind = "numeric" if self.operator.startswith("numeric") else self.operator
        if _KEY_OF_KIND.get(kind, self.key) != self.key:
            problem = f"{self.operator} compares only {_KEY_OF_KIND[kind]}"
        elif self.key.startswith("s3:x-amz-grant-") and self.key[3:] not in APPLIED["PutObjectAcl"]:
            problem = "there is no such header"
        elif not self.said:
            problem = "it needs at least one value"
        elif kind in {"bool", "null"} and not {s.lower() for s in self.said} <= {"true", "false"}:
            problem = "its value is true or false"
        elif kind == "numeric" and not all(map(_is_number, self.said)):
            problem = "its value is a number"
        elif self.key == "aws:sourceip" and kind != "ipaddress" and "/" in "".join(self.said):
            problem = "networks are compared by IpAddress and NotIpAddress"
        else:
            return
        raise S3Error("MalformedPolicy", f"the condition on {self.key} cannot hold: {problem}")

    def holds(self, values: Values) -> bool:
        """Tell whether it is so of a request."""
        has = values(self.key)
        if self.compare is None:
            return str(has is None).lower() in map(str.lower, self.said)
        if has is None:
            return self.if_exists or self.negated
        quote = literal if self.compare is _fits_filled else str
        filled = (fill(said, values(USER), quote) for said in self.said)
        return any(one is not None and self.compare(has, one) for one in filled) != self.negated

    @property
    def keeps_to_networks(self) -> bool:
        """Whether it holds in some networks only, none so wide that AWS calls it public."""
        if self.key != "aws:sourceip" or self.compare is not _is_in or self.negated:
            return False
        networks = (ip_network(said, strict=False) for said in self.said)
        return all(one.prefixlen >= _PREFIX_MIN[one.version] for one in networks)


def read_conditions(said: Any) -> tuple[Condition, ...]:
    """Read the conditions of a statement. Raises MalformedPolicy."""
    if not isinstance(said, dict) or not all(isinstance(one, dict) for one in said.values()):
        raise S3Error("MalformedPolicy", 'Condition is {"OPERATOR": {"KEY": VALUE}}')
    return tuple(
        _condition(operator, key, value)
        for operator, keys in said.items()
        for key, value in keys.items()
    )


def _condition(operator: str, key: str, value: Any) -> Condition:
    name = operator.lower()
    if_exists = name.endswith("ifexists")
    name = name.removesuffix("ifexists")
    plain = _NEGATED.get(name, name)
    if plain not in _OPERATORS and plain != "null":
        raise S3Error("MalformedPolicy", f"conditions with {operator} are not carried out here")
    key = key.lower()
    if not (key in _HEADERS or key in _QUERY or key in _OTHERS or _SENT.fullmatch(key)):
        raise S3Error("MalformedPolicy", f"conditions on {key} are not carried out here")
    texts = tuple(_text(one) for one in (value if isinstance(value, list) else [value]))
    if plain == "ipaddress":
        for text in texts:
            _check_network(text)
    return Condition(key, texts, _OPERATORS.get(plain), name in _NEGATED, if_exists, plain)


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str | int | float):
        return str(value)
    raise S3Error("MalformedPolicy", "a condition compares with texts, numbers, true or false")


def _is_number(text: str) -> bool:
    try:
        return math.isfinite(float(text))
    except ValueError:
        return False


def _check_network(text: str) -> None:
    try:
        ip_network(text, strict=False)
    except ValueError:
        raise S3Error("MalformedPolicy", f"{text} is no address or network") from None
