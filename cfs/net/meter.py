"""Counts a server's work for tenants, and turns away those that are far ahead of their limits.

A volume's *debt* is the time that its limit takes to pay for the work done so far. The root leader
keeps the true debt of the whole cluster; a server adds its own work to the last value that it got
(`cfs.fs.membership.load_reporter`). Correct clients slow down as the debt grows (`pacer`), so only
others reach `DEBT_S_MAX`. A server queues nothing for them: it answers Throttled, before the
request is decoded. Write-back is admitted for longer, so that acknowledged changes get through.
"""

from __future__ import annotations

import trio

from cfs.core.api.loads import WRITE_BACK, Load, Standing
from cfs.core.api.volumes import Limits
from cfs.core.errors import Throttled

DEBT_S_MAX = 10.0
WRITE_BACK_OPERATIONS = 4096
WRITE_BACK_BYTES = 64 << 20
"""How far write-back may go beyond `DEBT_S_MAX`: all that one client can have acknowledged."""


class Debt:
    """The time at which a rate limit will have paid for the work charged to it."""

    __slots__ = ("paid_at",)

    def __init__(self) -> None:
        self.paid_at = -float("inf")

    def charge(self, amount: int, rate: int, since: float) -> None:
        """Add work. The limit may pay for it with its unused time from `since` on."""
        if rate and amount:
            self.paid_at = max(self.paid_at, since) + amount / rate

    def seconds(self, now: float) -> float:
        """Return the time that is still to be paid."""
        return max(0.0, self.paid_at - now)


class _Volume:
    __slots__ = ("bytes", "limits", "operations")

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.operations, self.bytes = Debt(), Debt()

    def charge(self, operations: int, size: int, now: float) -> None:
        self.operations.charge(operations, self.limits.operations_per_s, now)
        self.bytes.charge(size, self.limits.bytes_per_s, now)


class Meter:
    """One server's count of each volume's load. A volume is unlimited until its first `adopt`."""

    def __init__(self) -> None:
        self._volumes: dict[int, _Volume] = {}
        self._unreported: dict[int, Load] = {}
        self.active = trio.Event()
        """Set when there is something to `take`."""

    def refusal(self, volume: int, method: str) -> Throttled | None:
        """Return an error if the tenants of a volume must wait before they call a method."""
        if not (wait_s := self.wait_s(volume, write_back=method in WRITE_BACK)):
            return None
        self.load_of(volume).throttled += 1
        return Throttled("the volume is beyond its limits; see cfs volume list", wait_s=wait_s)

    def wait_s(self, volume: int, *, write_back: bool = False) -> float:
        """Return for how long the tenants of a volume are turned away."""
        state = self._volumes.get(volume)
        if state is None:
            return 0.0
        now, limits = trio.current_time(), state.limits
        operations_s, bytes_s = state.operations.seconds(now), state.bytes.seconds(now)
        if write_back:
            operations_s -= WRITE_BACK_OPERATIONS / (limits.operations_per_s or 1)
            bytes_s -= WRITE_BACK_BYTES / (limits.bytes_per_s or 1)
        return max(0.0, max(operations_s, bytes_s) - DEBT_S_MAX)

    def charge(self, volume: int, operations: int, size: int) -> None:
        """Count work that was done for a tenant."""
        load = self.load_of(volume)
        load.operations += operations
        load.bytes += size
        if (state := self._volumes.get(volume)) is not None:
            state.charge(operations, size, trio.current_time())

    def load_of(self, volume: int) -> Load:
        """Return a volume's unreported load. The next report then fetches its standing."""
        load = self._unreported.get(volume)
        if load is None:
            load = self._unreported[volume] = Load()
            self.active.set()
        return load

    def take(self) -> dict[int, Load]:
        """Return the load since the last call, by volume."""
        loads, self._unreported = self._unreported, {}
        if self.active.is_set():
            self.active = trio.Event()
        return loads

    def adopt(self, volume: int, standing: Standing) -> None:
        """Replace a volume's limits and debts with the root leader's, which include all taken."""
        now = trio.current_time()
        state = self._volumes[volume] = _Volume(standing.limits)
        state.operations.paid_at = now + standing.operations_debt_s
        state.bytes.paid_at = now + standing.bytes_debt_s
        if (load := self._unreported.get(volume)) is not None:
            state.charge(load.operations, load.bytes, now)
