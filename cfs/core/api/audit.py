"""The entries of the audit log, and the rules for what they contain.

Every administrative request is recorded unless `is_read_only` exempts it, so a new command needs
no code to be audited. Arguments are redacted by name and type before they leave the process.

An entry's digest is the SHA-256 of a JSON array of all its other fields, in the order of `Entry`,
with no spaces and with non-ASCII characters escaped. `previous` links the entries into a chain.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, ClassVar

import msgspec

AUDIT_LEVEL = 4
"""The cluster feature level from which the audit log is stored."""
STARTED, OK, FAILED, DENIED = "started", "ok", "failed", "denied"
SIGN_IN = "sign_in"
NAME_MAX = 128
TEXT_MAX = 512
ARGUMENTS_MAX = 4096
"""The longest JSON text of an action's arguments, which bounds the size of the log."""
REDACTED = "[redacted]"
_DEPTH_MAX = 8
_SECRET_MIN = 6
"""Shorter secrets are not searched for in error messages, where they would match by chance."""
_READ_ONLY = re.compile(r"(?:^|[_.])(?:list|get|status|show|plan|check)$")
_SECRET = re.compile(r"secret|passw|passphrase|token(?!_id)|credential|webhook|key", re.IGNORECASE)
_URL_USER = re.compile(r"(?<=://)[^/\s]*@")
_URL_QUERY = re.compile(r"(://[^\s?]*\?)\S+")


class Actor(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The person behind a request, as stated by the holder of the calling certificate."""

    LEVEL: ClassVar[int] = AUDIT_LEVEL

    user: str = ""
    """The name of an API token, or the login name of a `cfs` command."""
    via: str = ""
    """`cli`, `api` or `console`; empty for any other caller."""
    address: str = ""


class Action(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An action to record in the audit log; also the request of `root.audit`."""

    LEVEL: ClassVar[int] = AUDIT_LEVEL

    name: str
    outcome: str
    identity: str = ""
    """The name in the caller's certificate."""
    actor: Actor = Actor()
    arguments: str = "{}"
    """A JSON object; see `describe`."""
    detail: str = ""
    request: int = 0
    """The number of the `started` entry whose outcome this is, or 0."""


class Recorded(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The number of a new audit entry; 0 if the cluster's feature level has no audit log."""

    number: int


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of the audit log. Digests are hexadecimal."""

    number: int
    at_ms: int
    identity: str
    user: str
    via: str
    address: str
    action: str
    arguments: str
    outcome: str
    detail: str
    request: int
    previous: str
    digest: str


def digest_of(entry: Entry) -> str:
    """Compute the digest that an audit entry must have."""
    fields = [
        entry.number,
        entry.at_ms,
        entry.identity,
        entry.user,
        entry.via,
        entry.address,
        entry.action,
        entry.arguments,
        entry.outcome,
        entry.detail,
        entry.request,
        entry.previous,
    ]
    return hashlib.sha256(json.dumps(fields, separators=(",", ":")).encode()).hexdigest()


def is_read_only(name: str, request: object) -> bool:
    """Return whether an RPC method changes nothing, by its name or `READ_ONLY`."""
    return bool(getattr(request, "READ_ONLY", _READ_ONLY.search(name)))


def describe(arguments: Mapping[str, Any]) -> str:
    """Return an action's arguments as a JSON object, without secrets and of bounded length."""
    text = json.dumps(_redact(arguments, _DEPTH_MAX))
    if len(text) > ARGUMENTS_MAX:  # escaping at most doubles the length
        return json.dumps({"truncated": text[: ARGUMENTS_MAX // 3]})
    return text


def failed(action: Action, error: object, arguments: Mapping[str, Any]) -> Action:
    """Mark an action as failed, with an error message that repeats no secret argument."""
    detail = str(error)
    for secret in _secrets(arguments, _DEPTH_MAX, hidden=False):
        detail = detail.replace(secret, REDACTED)
    return msgspec.structs.replace(action, outcome=FAILED, detail=without_secrets(detail))


def without_secrets(text: str) -> str:
    """Remove the credentials from the URLs in a text."""
    return str(_redact(text, 1))


def bounded(action: Action) -> Action:
    """Shorten the texts of an action to their limits, and escape what is not valid Unicode."""

    def cut(text: str, limit: int = NAME_MAX) -> str:
        return text.encode(errors="backslashreplace").decode()[:limit]

    actor = action.actor
    return Action(
        name=cut(action.name),
        outcome=cut(action.outcome),
        identity=cut(action.identity),
        actor=Actor(user=cut(actor.user), via=cut(actor.via), address=cut(actor.address)),
        arguments=cut(action.arguments, ARGUMENTS_MAX),
        detail=cut(action.detail, TEXT_MAX),
        request=action.request,
    )


def _redact(value: Any, depth: int) -> Any:
    if value is None or isinstance(value, int | float):
        return value
    if isinstance(value, str):
        text = _URL_USER.sub(f"{REDACTED}@", value[:ARGUMENTS_MAX])
        return _URL_QUERY.sub(rf"\1{REDACTED}", text)[:TEXT_MAX]
    if depth and isinstance(value, msgspec.Struct):
        return _redact(msgspec.structs.asdict(value), depth)
    if depth and isinstance(value, Mapping):
        return {
            str(name): REDACTED if _is_secret(name, item) else _redact(item, depth - 1)
            for name, item in value.items()
        }
    if depth and isinstance(value, list | tuple):
        return [_redact(item, depth - 1) for item in value]
    return REDACTED


def _is_secret(name: object, value: object) -> bool:
    return bool(value and value is not True and _SECRET.search(str(name)))


def _secrets(value: Any, depth: int, *, hidden: bool) -> Iterator[str]:
    if isinstance(value, str) and hidden and len(value) >= _SECRET_MIN:
        yield value
    elif depth and isinstance(value, Mapping):
        for name, item in value.items():
            yield from _secrets(item, depth - 1, hidden=hidden or _is_secret(name, item))
    elif depth and isinstance(value, list | tuple):
        for item in value:
            yield from _secrets(item, depth - 1, hidden=hidden)
