"""Holds a gateway's requests to the operation and bandwidth limits of their volume.

Servers enforce these limits only for tenants, because a gateway's connections carry all volumes.
`Files` counts the bytes that are read and written, and each protocol counts its requests.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

import trio

from cfs.core.api.volumes import Limits

BURST_S = 1.0
"""How much unused allowance a volume can save."""
RECHECK_S = 1.0
"""The longest sleep before a waiting request looks whether its limit has changed."""
WAITING_MAX = 48
"""The most waiting requests of one volume; more than one NFS connection can have in progress."""
ALL_WAITING_MAX = 256
"""From this many waiting requests on, each volume gets only one more."""


class _Rate:
    """A token bucket that can go into debt, so that one request may exceed the burst."""

    def __init__(self, per_s: int) -> None:
        self.per_s = per_s
        self.queue = trio.StrictFIFOLock()
        self._paid_at = -math.inf

    def delay_s(self) -> float:
        return self._paid_at - trio.current_time()

    def is_free(self) -> bool:
        return not self.queue.locked() and self.delay_s() <= 0

    def charge(self, amount: int) -> None:
        if self.per_s:
            self._paid_at = max(self._paid_at, trio.current_time() - BURST_S) + amount / self.per_s

    def change(self, per_s: int) -> None:
        if per_s != self.per_s:
            self.per_s, self._paid_at = per_s, -math.inf


class VolumeRates:
    """The limits of one process, by volume number. A volume without limits costs one lookup."""

    def __init__(self) -> None:
        self._operations: dict[int, _Rate] = {}
        self._bytes: dict[int, _Rate] = {}
        self._waiting: Counter[int] = Counter()

    @property
    def limits_operations(self) -> bool:
        """Whether any volume has an operation limit."""
        return bool(self._operations)

    @property
    def limits_bytes(self) -> bool:
        """Whether any volume has a bandwidth limit."""
        return bool(self._bytes)

    def set_limits(self, limits: Mapping[int, Limits]) -> None:
        """Replace the limits, also for the requests that are waiting."""
        _update(self._operations, {n: one.operations_per_s for n, one in limits.items()})
        _update(self._bytes, {n: one.bytes_per_s for n, one in limits.items()})

    def has_bandwidth_limit(self, volume: int) -> bool:
        """Return whether the bytes of a volume must be counted."""
        return volume in self._bytes

    def is_congested(self, volume: int) -> bool:
        """Return whether a new request should be refused, to leave room for other volumes."""
        waiting = self._waiting[volume]
        return waiting > 0 and (waiting >= WAITING_MAX or self._waiting.total() >= ALL_WAITING_MAX)

    def try_operation(self, volume: int) -> bool:
        """Count a request if it needs no waiting."""
        return _try(self._operations.get(volume), 1)

    async def operation(self, volume: int) -> None:
        """Count a request, and wait for its turn."""
        await self._take(self._operations.get(volume), volume, 1)

    def try_transfer(self, volume: int, count: int) -> bool:
        """Count bytes if they need no waiting."""
        return _try(self._bytes.get(volume), count)

    async def transfer(self, volume: int, count: int) -> None:
        """Count bytes, and wait for their turn."""
        await self._take(self._bytes.get(volume), volume, count)

    def may_write(self, volume: int) -> bool:
        """Return whether earlier transfers are paid for. Follow up with `wrote`."""
        return (rate := self._bytes.get(volume)) is None or rate.delay_s() <= 0

    def wrote(self, volume: int, count: int) -> None:
        """Count bytes without waiting."""
        if (rate := self._bytes.get(volume)) is not None:
            rate.charge(count)

    async def _take(self, rate: _Rate | None, volume: int, amount: int) -> None:
        if rate is None or _try(rate, amount):
            return
        self._waiting[volume] += 1
        try:
            async with rate.queue:
                while (delay_s := rate.delay_s()) > 0:  # noqa: ASYNC110 - it waits for a time
                    await trio.sleep(min(delay_s, RECHECK_S))
                rate.charge(amount)
        finally:
            self._waiting[volume] -= 1
            if not self._waiting[volume]:
                del self._waiting[volume]


def _try(rate: _Rate | None, amount: int) -> bool:
    if rate is None:
        return True
    if is_free := rate.is_free():
        rate.charge(amount)
    return is_free


def _update(rates: dict[int, _Rate], wanted: Mapping[int, int]) -> None:
    for volume in rates.keys() | {volume for volume, per_s in wanted.items() if per_s}:
        per_s = wanted.get(volume, 0)
        rates.setdefault(volume, _Rate(per_s)).change(per_s)
        if not per_s:
            del rates[volume]
