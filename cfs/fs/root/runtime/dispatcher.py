"""Executes administrative commands on the root Raft leader (`root.admin`).

`cfs.core.api.admin` defines their requests, replies and rules. Features supply the handlers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, cast

import msgspec

from cfs.core import levels
from cfs.core.api import admin, root
from cfs.core.errors import Malformed, Refused
from cfs.core.root import sites
from cfs.fs.root.runtime.mirrored_replica import NotMirrored
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.handlers import Context

Run = Callable[[Any, str], Awaitable[msgspec.Struct]]
"""A command handler: takes the request and the administrator's name, returns the reply."""
Table = Mapping[type[admin.Request[Any]], Run]
"""The handlers of administrative commands, by request type.

A test checks each against its command's definition.
"""


class AdminCommands:
    """Dispatches administrative commands on the root Raft leader."""

    def __init__(self, replica: RootReplica) -> None:
        self._replica = replica
        self.table: dict[type[admin.Request[Any]], Run] = {}
        self.after_change: list[Callable[[], Awaitable[object]]] = []

    def register(self, table: Table) -> None:
        """Add the handlers of a feature."""
        assert self.table.keys().isdisjoint(table), "a command has two handlers"
        self.table.update(table)

    async def handle(self, context: Context, request: root.Admin, _payload: Any) -> root.AdminReply:
        """Serve the RPC method `root.admin`."""
        self._replica.require()
        by, actor = context.peer.name, request.actor
        if actor is not None and actor.via in {"api", "console"}:
            by = f"{actor.user} ({actor.via})"
        try:
            return root.AdminReply(value=await self.run(request.command, request.arguments, by=by))
        except NotMirrored as error:  # the caller would repeat it, and end with a timeout
            raise Refused(str(error)) from error

    async def run(self, command: str, arguments: dict[str, Any], *, by: str = "") -> dict[str, Any]:
        """Run an administrative command by name, and return its reply in wire format.

        `by` is the administrator.

        Raises Malformed for an unknown command or argument.
        """
        row = admin.BY_NAME.get(command)
        if row is None or row.request not in self.table:
            names = [c.name for c in admin.COMMANDS if c.request in self.table]
            raise Malformed(f"there is no command {command!r}: {', '.join(names)}")
        request = read_request(row, arguments)
        reply = await self.answer(request, by=by)
        for step in self.after_change if request.rules.audited else ():
            await step()
        return admin.plain(reply)

    async def answer(self, request: admin.Request[admin.A], *, by: str = "") -> admin.A:
        """Execute an administrative command against up-to-date (linearizable) cluster state."""
        primary, rules = sites.follows(await self._replica.read()), request.rules
        if primary and rules.primary_only:
            name = self._replica.cluster().name
            raise Refused(
                f"{name} is a read-only secondary of {primary}: run this command at {primary}"
            )
        levels.require(rules.level, self._replica.require().level, rules.feature)
        return cast("admin.A", await self.table[type(request)](request, by))


def read_request(command: admin.Command, arguments: Mapping[str, Any]) -> admin.Request[Any]:
    """Decode a command's arguments. Raises Malformed, naming the invalid argument."""
    fields = msgspec.structs.fields(command.request)
    _check_known(command.name, arguments, {field.encode_name for field in fields})
    for field in fields:
        if field.required and field.encode_name not in arguments:
            raise Malformed(f"{command.name}: {field.encode_name} is missing")
    try:
        request: admin.Request[Any] = msgspec.convert(arguments, command.request)
    except msgspec.ValidationError as error:
        message, _, where = str(error).partition(" - at `$.")
        raise Malformed(f"{command.name}: {where.rstrip('`')}: {message}") from error
    return request


def _check_known(command: str, arguments: Mapping[str, Any], names: Collection[str]) -> None:
    unknown = sorted(set(arguments) - set(names))
    if unknown:
        raise Malformed(f"{command} takes no {unknown[0]!r}")
