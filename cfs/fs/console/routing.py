"""The declaration of an admin API route, and the context in which it runs.

A route is `async def name(call: Call, request: SomeInput) -> SomeReply`. Its type hints validate
the input and, with its docstring, generate the OpenAPI description. A query is a GET with its input
in the query string. An action is a POST with a JSON body, and names its equivalent command.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated, Any, TypeVar, get_type_hints

import msgspec
from msgspec.structs import replace

from cfs.core.api import admin, audit
from cfs.core.api.admin import API_ROLES, ApiRole
from cfs.core.errors import Refused
from cfs.fs.console.cluster import COMMAND_S, QUICK_S, Cluster
from cfs.fs.display.escaping import quoted

PREFIX = "/api/v1"
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255, pattern=r"^[^\x00]*$")]
FilePath = Annotated[
    str,
    msgspec.Meta(
        max_length=4096, pattern=r"^/[^\x00]*$", description="A path from the root of CFS."
    ),
]
VolumeName = Annotated[str, msgspec.Meta(pattern="^[a-z0-9][a-z0-9_-]*$", max_length=63)]
Number = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]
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

    @asynccontextmanager
    async def audited(self, name: str, request: Input) -> AsyncIterator[None]:
        """Audit an action that the console carries out itself, as the leader audits a command."""
        reporter, arguments = self.cluster.audit, admin.plain(request)
        action = audit.Action(
            name=name, outcome=audit.STARTED, actor=self.actor, arguments=audit.describe(arguments)
        )
        action = replace(action, request=await reporter.send(action, timeout_s=COMMAND_S))
        try:
            yield
        except Exception as error:
            await reporter.try_send(audit.failed(action, error, arguments), timeout_s=QUICK_S)
            raise
        await reporter.try_send(replace(action, outcome=audit.OK), timeout_s=QUICK_S)


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """One operation of the admin API."""

    path: str
    role: ApiRole
    run: Callable[[Call, Any], Awaitable[Any]]
    request: type[Input]
    reply: type
    """A struct, which is sent as JSON, or `str` for CSV."""
    command: Callable[[Any], str] | None
    """Returns the equivalent command of an action; None for a query."""

    @property
    def method(self) -> str:
        """The HTTP method."""
        return "GET" if self.command is None else "POST"


class Routes(list[Route]):
    """The routes of one module."""

    def query(self, path: str, role: ApiRole) -> Callable[[_Function], _Function]:
        """Declare a route that changes nothing."""
        return lambda run: self._add(path, role, None, run)

    def action(
        self, path: str, role: ApiRole, command: Callable[[Any], str]
    ) -> Callable[[_Function], _Function]:
        """Declare a route that changes something."""
        return lambda run: self._add(path, role, command, run)

    def _add(
        self, path: str, role: ApiRole, command: Callable[[Any], str] | None, run: _Function
    ) -> _Function:
        _, request, reply = get_type_hints(run).values()
        self.append(
            Route(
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


def duration(seconds: int) -> str:
    """Format a duration for a command line."""
    return f"{seconds}s" if seconds % 86_400 else f"{seconds // 86_400}d"
