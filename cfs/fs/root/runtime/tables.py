"""Small replicated tables, such as the S3 keys: their declaration, encoding and updates.

A table is one secret of the root group, wrapped under the master key, and is rewritten whole. Its
plaintext is the msgpack array [version, value], or [version, field, ...] if it is `inline`. The
state machine does not look inside, so older releases keep a table that they do not know.

`cfs.core.recoveries` declares what each recovery does with a table.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec
import trio

from cfs.core import levels
from cfs.core.errors import NotFound, Unavailable
from cfs.core.formats import Format
from cfs.core.kv import Reader
from cfs.core.root import commands
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import Vault

SHIELD_S = 20.0
"""Two log writes, each behind another, on the slowest disk with which a node still leads."""

_T = TypeVar("_T")


@dataclass(frozen=True)
class StoredTable(Generic[_T]):
    """The declaration of a table. Until it is first written, its value is `kind()`."""

    name: str
    kind: type[_T]
    form: Format
    """The format. Below its feature level, changes are refused."""
    feature: str = "this setting"
    """The subject of that refusal, as in "NFS requires feature level 4"."""
    inline: tuple[str, ...] = ()
    """The fields that are stored directly after the version, if the value is not nested."""

    def encode(self, value: _T) -> bytes:
        """Serialize a value, before encryption."""
        fields = levels.plain(value)[: len(self.inline)] if self.inline else [_plain(value)]
        return msgspec.msgpack.encode([self.form.version, *fields])

    def decode(self, packed: bytes) -> _T:
        """Decode a stored value. Raises Newer."""
        version, *fields = msgspec.msgpack.decode(packed)
        if version != self.form.version:
            raise self.form.later(version)
        return msgspec.convert(fields[: len(self.inline)] if self.inline else fields[0], self.kind)

    def read(self, vault: Vault, state: Reader) -> _T:
        """Read and decrypt the value in a state of the root group. Raises Corrupt, Newer."""
        try:
            return self.decode(vault.unwrap_named(state, self.name))
        except NotFound:
            return self.kind()


class Stored(Generic[_T]):
    """A table on this node's replica. Any replica reads it, and the leader changes it."""

    def __init__(self, table: StoredTable[_T], replica: RootReplica, vault: Vault) -> None:
        self._table = table
        self._replica = replica
        self._vault = vault

    def get(self) -> _T:
        """Return the value as of the last applied log entry. Raises Corrupt, Newer."""
        return self._table.read(self._vault, self._replica.state)

    async def update(self, change: Callable[[_T], _T]) -> bool:
        """Apply a function to the value, and return whether that changed it; durable on return."""
        async with self.locked() as value:
            return await self.put(change(value))

    async def update_shielded(self, change: Callable[[_T], _T]) -> None:
        """Do what `update` does, but once it has begun, delay a cancellation for up to `SHIELD_S`.

        A gateway's call ends after about 2 s. On a slow disk, its retries would never get through
        the two log writes of a change. Raises Unavailable.
        """
        async with self._vault.changing:
            with trio.move_on_after(SHIELD_S, shield=True) as scope:
                await self._replica.settle()  # as in `locked`
                await self.put(change(self.get()))
        await trio.lowlevel.checkpoint_if_cancelled()  # an outdated call must not renew a lease
        if scope.cancelled_caught:
            raise Unavailable(f"the table {self._table.name} was not stored in time")

    async def follow(self, value: _T | None) -> None:
        """Adopt the primary site's value, unless its release sent none. Cheap if it is the same."""
        if value is not None and value != self.get():
            await self.update(lambda _: value)

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[_T]:
        """Yield the latest value, and keep every table unchanged except by this block's `put`."""
        async with self._vault.changing:
            # A change whose caller was cancelled may still be on its way through the log. Without
            # this wait, the next change would start from the older value and undo it.
            await self._replica.settle()
            yield self.get()

    async def put(self, value: _T) -> bool:
        """Store a value inside `locked`, and return whether it differed; durable on return.

        Raises Refused if the cluster's feature level is too low for the table or for a field.
        """
        assert self._vault.changing.locked()
        table = self._table
        packed = table.encode(value)
        if packed == table.encode(self.get()):
            return False
        needed = max(table.form.levels[-1], levels.needed(value))
        levels.require(needed, self._replica.require().level, table.feature)
        blob = self._vault.wrap_named(table.name, packed)
        await self._replica.propose(commands.PutSecret(name=table.name, blob=blob))
        return True


def _plain(value: object) -> object:
    """Return a value without the newer fields that are at their default; see `levels.pack`."""
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    return levels.plain(value)
