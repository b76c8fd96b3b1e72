"""The base class of administrative requests, their rules and their encoding.

Requests and replies are encoded as maps keyed by field name (`root.Admin`, `root.AdminReply`). A
field added later needs a default. Unknown reply fields are ignored. A leader refuses unknown
arguments, so arguments at their default are omitted, as are None values in a reply with
`omit_defaults`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar, Generic, Literal, NamedTuple, TypeVar, cast, get_args

import msgspec

from cfs.core import levels
from cfs.core.api.audit import Actor
from cfs.core.api.root import Admin, AdminReply
from cfs.core.errors import Malformed

A = TypeVar("A", bound=msgspec.Struct)
ApiRole = Literal["viewer", "operator", "administrator"]
API_ROLES: tuple[ApiRole, ...] = ("viewer", "operator", "administrator")
"""The roles of the admin API. Each may do everything that the ones before it may."""


class Rules(NamedTuple):
    """A command's name on the wire, and the conditions under which it runs."""

    name: str
    role: ApiRole = "administrator"
    """The lowest role for which the admin API sends the command. `cfs` is an administrator."""
    audited: bool = True
    """Whether the audit log records the command. Only one that changes nothing may say no."""
    level: int = levels.OLDEST
    """The feature level below which the leader refuses the command."""
    feature: str = "this command"
    """The subject of that refusal, as in "NFS requires feature level 4"."""
    primary_only: bool = False
    """Whether a secondary site refuses the command, because it copies the result of it."""


class Request(msgspec.Struct, Generic[A], frozen=True, kw_only=True, omit_defaults=True):
    """Base class of administrative requests, generic in the type of their reply."""

    RULES: ClassVar[Rules]

    @property
    def rules(self) -> Rules:
        """The rules for this request. A command whose arguments affect them overrides this."""
        return self.RULES


class Done(msgspec.Struct, frozen=True, kw_only=True):
    """An empty reply that signals success."""


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """An administrative command's name, request type and reply type."""

    name: str
    request: type[Request[Any]]
    answer: type[msgspec.Struct]


def declared(base: type[Request[Any]] = Request) -> Iterator[Command]:
    """Yield the command of every imported request class that has rules."""
    for request in base.__subclasses__():
        if "RULES" in vars(request):
            yield Command(name=request.RULES.name, request=request, answer=_answer_of(request))
        yield from declared(request)


def plain(message: msgspec.Struct) -> dict[str, Any]:
    """Convert a request, a reply or a nested struct to the map that is sent on the wire."""
    value: dict[str, Any] = msgspec.to_builtins(message, builtin_types=(bytes,))
    return value


def pack(request: Request[Any], actor: Actor | None = None) -> Admin:
    """Wrap a request in the message of the RPC method `root.admin`."""
    return Admin(command=request.RULES.name, arguments=plain(request), actor=actor)


def unpack(request: Request[A], reply: AdminReply) -> A:
    """Decode the reply to a request. Raises Malformed."""
    try:
        return msgspec.convert(reply.value, _answer_of(type(request)))
    except msgspec.ValidationError as error:
        raise Malformed(f"cannot decode the reply to {request.RULES.name}: {error}") from error


def _answer_of(request: type[Request[A]]) -> type[A]:
    """Return the reply type that a request class names in its base, as in `Request[Done]`."""
    (answer,) = get_args(vars(request)["__orig_bases__"][0])
    return cast("type[A]", answer)
