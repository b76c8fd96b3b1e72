"""The replicated state of reports: settings, capacity history and the alerts that are firing.

Each is one secret of the root group, wrapped under the master key: a msgpack array [1, map]. They
belong to one site, and are not copied to the other.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

import msgspec

from cfs.core import levels
from cfs.core.api.reports import REPORTS_LEVEL, IndexMode, Prices, Sample, Severity
from cfs.core.errors import NotFound
from cfs.core.formats import Format
from cfs.core.root import commands
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.vault import Vault

_FORMAT = Format(
    "the state of reports and alerts", "reports and the webhook fail", levels=(REPORTS_LEVEL,)
)


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The operator's choices."""

    index_mode: IndexMode = "auto"
    prices: Prices | None = None
    webhook_url: str = ""
    webhook_severity: Severity = "warning"


class History(msgspec.Struct, frozen=True, kw_only=True):
    """Hourly capacity samples, oldest first."""

    samples: tuple[Sample, ...] = ()


class Notified(msgspec.Struct, frozen=True, kw_only=True):
    """The alerts that the webhook last accepted, so that the next leader can resolve them."""

    started_ms: dict[str, int] = {}
    """When each alert started, by the kind of its problem."""
    counts: dict[str, int] = {}
    """The number of problems of each kind."""
    at_ms: int = 0


_T = TypeVar("_T", Settings, History, Notified)
_SECRETS = {Settings: "reports", History: "capacity", Notified: "alerts"}


class Stored(Generic[_T]):
    """One replicated value."""

    def __init__(self, kind: type[_T], replica: RootReplica, vault: Vault) -> None:
        self._kind: type[_T] = kind
        self._name = _SECRETS[kind]
        self._replica = replica
        self._vault = vault

    def get(self) -> _T:
        """Read the value from this node's replica, leader or not. Raises Corrupt, Newer."""
        try:
            return decode(self._vault.unwrap_named(self._replica.state, self._name), self._kind)
        except NotFound:
            return self._kind()

    async def update(self, change: Callable[[_T], _T]) -> None:
        """Change the value; durable on return. Raises Refused below the feature level."""
        levels.require(REPORTS_LEVEL, self._replica.require().level, "this setting")
        async with self._vault.changing:
            await self._replica.read()
            blob = self._vault.wrap_named(self._name, encode(change(self.get())))
            await self._replica.propose(commands.PutSecret(name=self._name, blob=blob))


def encode(value: Settings | History | Notified) -> bytes:
    """Encode a value with the format version."""
    return msgspec.msgpack.encode([_FORMAT.version, value])


def decode(data: bytes, kind: type[_T]) -> _T:
    """Decode a stored value. Raises Newer."""
    version, value, *_ = msgspec.msgpack.decode(data)
    if version != _FORMAT.version:
        raise _FORMAT.later(version)
    return msgspec.convert(value, kind)
