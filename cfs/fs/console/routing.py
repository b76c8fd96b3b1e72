"""The declaration of an admin API route, and the context in which it runs.

A route is `async def name(call: Call, request: SomeInput) -> SomeReply`. Its type hints validate
the input and, with its docstring, generate the OpenAPI description. A query is a GET with its input
in the query string. An action is a POST with a JSON body, and names its equivalent command. An
upload is a PUT with its input in the query string. Routes for a `user` take a `UserCall` instead of
a `Call`, and those for `anybody` a `Visit`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, Literal, TypeVar, get_type_hints

import msgspec

from cfs.core.api import admin, audit
from cfs.core.api.admin import API_ROLES, ApiRole
from cfs.core.api.s3 import Key
from cfs.core.errors import Refused
from cfs.fs.console.cluster import COMMAND_S, Cluster
from cfs.fs.console.local_tokens import LocalTokens
from cfs.fs.display.escaping import quoted
from cfs.net.http.message import Request

PREFIX = "/api/v1"
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255, pattern=r"^[^\x00]*$")]
FilePath = Annotated[
    str,
    msgspec.Meta(
        max_length=4096, pattern=r"^/[^\x00]*$", description="A path from the root of CFS."
    ),
]
VolumeName = Annotated[str, msgspec.Meta(pattern="^[a-z0-9][a-z0-9_-]*$", max_length=63)]
BucketName = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9._-]+$", max_length=255)]
Number = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]
Audience = ApiRole | Literal["user", "anybody"]
_Function = TypeVar("_Function", bound=Callable[..., Awaitable[Any]])


class Input(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """No parameters."""


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """The shell command that is equivalent to an action. `$MOUNT` stands for a mount point."""

    command: str


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """The reason why a request failed."""

    error: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """An authenticated request."""

    cluster: Cluster
    token: admin.ApiToken
    secret: str
    actor: audit.Actor

    def may(self, role: ApiRole) -> bool:
        """Return whether the caller has this role or a higher one."""
        return API_ROLES.index(self.token.role) >= API_ROLES.index(role)

    def private(self, text: str) -> str:
        """Return free text that may contain a file name, or nothing for a viewer."""
        return text if self.may("operator") else ""

    async def command(
        self, request: admin.Request[admin.A], timeout_s: float = COMMAND_S
    ) -> admin.A:
        """Run an administrative command, which the root leader audits under the caller's name.

        Raises Refused if the command's rules ask for a higher role than the route did.
        """
        if not self.may((rules := request.rules).role):
            raise Refused(f"{rules.name} needs the role {rules.role}, not {self.token.role}")
        return await self.cluster.command(request, self.actor, timeout_s)

    def audited(self, name: str, request: Input) -> AbstractAsyncContextManager[None]:
        """Audit an action that the console carries out itself."""
        return self.cluster.audit.recording(self.actor, name, admin.plain(request))


@dataclass(frozen=True, slots=True, kw_only=True)
class Visit:
    """A request to a route for `anybody`, which checks the credentials itself."""

    cluster: Cluster
    http: Request
    actor: audit.Actor
    tokens: LocalTokens


@dataclass(frozen=True, slots=True, kw_only=True)
class UserCall(Visit):
    """A request to a route for a `user`: the holder of an S3 key, or an administrator."""

    holder: Key | admin.ApiToken
    secret: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """One operation of the admin API."""

    method: str
    path: str
    role: Audience
    run: Callable[[Any, Any], Awaitable[Any]]
    request: type[Input]
    reply: type
    """A struct, which is sent as JSON, `str` for CSV, or `Response` for a file."""
    command: Callable[[Any], str] | None
    """Returns the equivalent command of an action; None for a query or an upload."""


class Routes(list[Route]):
    """The routes of one module."""

    def query(self, path: str, role: Audience) -> Callable[[_Function], _Function]:
        """Declare a route that changes nothing."""
        return partial(self._add, "GET", path, role, None)

    def action(
        self, path: str, role: Audience, command: Callable[[Any], str]
    ) -> Callable[[_Function], _Function]:
        """Declare a route that changes something."""
        return partial(self._add, "POST", path, role, command)

    def upload(self, path: str, role: Audience) -> Callable[[_Function], _Function]:
        """Declare a route that reads the request's body itself."""
        return partial(self._add, "PUT", path, role, None)

    def _add(
        self,
        method: str,
        path: str,
        role: Audience,
        command: Callable[[Any], str] | None,
        run: _Function,
    ) -> _Function:
        _, request, reply = get_type_hints(run).values()
        self.append(
            Route(
                method=method,
                path=PREFIX + path,
                role=role,
                run=run,
                request=request,
                reply=reply,
                command=command,
            )
        )
        return run


def shell(words: str, *arguments: object, path: str = "", **flags: bool) -> str:
    """Build a `cfs` command line with quoted arguments, and optionally a path on a mount."""
    parts = ["cfs", words, *(f"--{name.replace('_', '-')}" for name, on in flags.items() if on)]
    if any(str(argument).startswith("-") for argument in arguments):
        parts.append("--")
    parts += map(quoted, arguments)
    return " ".join([*parts, f'"$MOUNT"{quoted(path)}'] if path else parts)


def options(**values: object) -> str:
    """Build the options of a command line, without those whose value is empty."""
    given = {name.replace("_", "-"): value for name, value in values.items() if value}
    return "".join(f" --{name} {quoted(value)}" for name, value in given.items())


def duration(seconds: int) -> str:
    """Format a duration for a command line."""
    return f"{seconds}s" if seconds % 86_400 else f"{seconds // 86_400}d"
