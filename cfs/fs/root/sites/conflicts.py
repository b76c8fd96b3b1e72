"""Lists the old primary's changes that failbacks did not merge: `cfs site conflicts`.

The list is read from the file system (`set_aside`). Earlier releases kept a list of at most
`KEPT_MAX` pairs of paths in the root group of both sites instead. That list is still read, for the
conflicts that they left, and still written, for another site that runs such a release.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

import msgspec

from cfs.core.api import admin
from cfs.core.errors import NotFound
from cfs.core.root import commands, volumes
from cfs.core.root.machine import read_secret
from cfs.core.root.sites import SECRET_CONFLICTS
from cfs.fs.client.files import Files
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.sites.differences import spelled
from cfs.fs.root.sites.merge_plan import AREA
from cfs.fs.root.sites.set_aside import SetAside, UnmergedChange
from cfs.net.tasks import run_all

KEPT_MAX = 1000
KEPT_BYTES_MAX = 256 << 10
"""The size limits of the list of failback conflicts, which must fit in one Raft log entry."""
AT_ONCE = 32

Client = Callable[[], AbstractAsyncContextManager[Files]]
"""A function that opens a file system client of this site."""


class Conflict(NamedTuple):
    """A path in conflict after failback, and the file that holds or describes its other version."""

    path: bytes
    beside: bytes


class Conflicts:
    """Stores and lists failback conflicts on the root Raft leader."""

    def __init__(
        self, *, replica: RootReplica, resolve: Callable[[str], Awaitable[int]], client: Client
    ) -> None:
        """Set up the failback conflict list; `resolve` maps a path to its inode.

        `resolve` raises NotFound for a missing path.
        """
        self._replica = replica
        self._resolve = resolve
        self._client = client
        self.table: Table = {admin.SiteConflicts: self._list}

    def known(self) -> list[Conflict]:
        """Return the failback conflicts that are stored in the root Raft group."""
        try:
            blob = read_secret(self._replica.state, SECRET_CONFLICTS)
        except NotFound:
            return []
        return msgspec.msgpack.decode(blob, type=list[Conflict])

    async def keep(self, more: Sequence[Conflict]) -> None:
        """Add failback conflicts to the list in the root Raft group; durable on return."""
        stored = self.known()
        present = set(stored)
        new = [conflict for conflict in dict.fromkeys(more) if conflict not in present]
        if new:
            blob = msgspec.msgpack.encode(bounded(await self._open(stored) + new))
            await self._replica.propose(commands.PutSecret(name=SECRET_CONFLICTS, blob=blob))

    async def of_failback(self, mark: str) -> list[Conflict]:
        """Return the unresolved conflicts of one failback."""
        async with self._client() as files:
            return [
                Conflict(entry.path, entry.beside)
                for aside in await SetAside.all(files, volumes.read_ready(self._replica.state))
                if aside.mark == mark
                for entry in map(aside.shown, await aside.entries())
            ]

    async def _list(self, request: admin.SiteConflicts, _by: str) -> admin.Conflicts:
        """Return one page of the changes that failbacks could not merge.

        A cursor has the form [VOLUME'S PATH/]FAILBACK/PAGE.
        """
        entries: list[UnmergedChange] = []
        if not request.cursor:
            earlier = [entry for entry in self.known() if AREA + b"/" not in entry.beside]
            entries += [
                UnmergedChange(
                    path=path, beside=beside, change="modified", reason="both sites changed it"
                )
                for path, beside in await self._open(earlier)
            ]
        cursor = ""
        if (ready := volumes.read_ready(self._replica.state)) or await self._exists(AREA):
            async with self._client() as files:
                page, cursor = await _page(await SetAside.all(files, ready), request.cursor)
            entries += page
        return admin.Conflicts(
            conflicts=tuple((spelled(entry.path), spelled(entry.beside)) for entry in entries),
            details=tuple(
                admin.ConflictDetail(
                    change=entry.change,
                    reason=entry.reason,
                    application="" if entry.application is None else spelled(entry.application),
                )
                for entry in entries
            ),
            cursor=cursor,
        )

    async def _open(self, stored: Sequence[Conflict]) -> list[Conflict]:
        """Return the unresolved failback conflicts: those whose conflict copy is still in place."""
        gone: set[Conflict] = set()

        async def check(conflict: Conflict) -> None:
            if not await self._exists(conflict.beside):
                gone.add(conflict)

        await run_all(check, stored, at_once=AT_ONCE)
        return [conflict for conflict in stored if conflict not in gone]

    async def _exists(self, path: bytes) -> bool:
        try:
            await self._resolve(path.decode(errors="surrogateescape"))
        except NotFound:
            return False
        return True


def bounded(conflicts: Sequence[Conflict]) -> list[Conflict]:
    """Truncate a list of failback conflicts so that it fits in one Raft log entry."""
    kept, size = [], 0
    for conflict in conflicts[:KEPT_MAX]:
        size += len(conflict.path) + len(conflict.beside)
        if size > KEPT_BYTES_MAX:
            break
        kept.append(conflict)
    return kept


async def _page(areas: Sequence[SetAside], cursor: str) -> tuple[list[UnmergedChange], str]:
    """Return the page of failback conflicts at a cursor, and the next cursor (empty at the end)."""
    mark, _, digits = cursor.rpartition("/")
    number = int(digits) if digits.isdecimal() else 0
    start = next((at for at, area in enumerate(areas) if _name(area) == mark), 0)
    for area in areas[start:]:
        number = number if _name(area) == mark else 0
        page = await area.page(number)
        if page is not None:
            return [area.shown(entry) for entry in page], f"{_name(area)}/{number + 1}"
    return [], ""


def _name(area: SetAside) -> str:
    return f"{area.prefix.decode()}/{area.mark}".removeprefix("/")
