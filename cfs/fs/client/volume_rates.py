"""Holds a gateway's requests to the operation and bandwidth limits of their volume.

Servers enforce these limits only for tenants, because a gateway's connections carry all volumes.
`Files` counts the bytes that are read and written, and each protocol counts its requests.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Mapping

from cfs.core.api.volumes import Limits
from cfs.core.ids import ALL_VOLUMES
from cfs.net.identity import memory_file
from cfs.net.pacer import STATE_BYTES, TokenBucket

WAITING_MAX = 48
"""The most waiting requests of one volume; more than one NFS connection can have in progress."""
ALL_WAITING_MAX = 256
"""From this many waiting requests on, each volume gets only one more."""
_SLOTS = _OPERATIONS_SLOT, _BYTES_SLOT = 0, 1
"""The order of a volume's token buckets in the shared file."""


def create_shared() -> int:
    """Return the descriptor of a sparse file in memory, through which processes share limits."""
    descriptor = memory_file(b"volume-rates")
    os.ftruncate(descriptor, len(_SLOTS) * ALL_VOLUMES * STATE_BYTES)
    return descriptor


class VolumeRates:
    """The limits of one gateway, by volume number. A volume without limits costs one lookup."""

    def __init__(self, shared: int | None = None) -> None:
        self.shared = shared
        """The descriptor from `create_shared`, if any."""
        self._states = None if shared is None else memoryview(mmap.mmap(shared, 0))
        self._operations: dict[int, TokenBucket] = {}
        self._bytes: dict[int, TokenBucket] = {}
        self._waiting = 0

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
        operations = {n: one.operations_per_s for n, one in limits.items()}
        self._update(self._operations, _OPERATIONS_SLOT, operations)
        self._update(self._bytes, _BYTES_SLOT, {n: one.bytes_per_s for n, one in limits.items()})

    def has_bandwidth_limit(self, volume: int) -> bool:
        """Return whether the bytes of a volume must be counted."""
        return volume in self._bytes

    def is_congested(self, volume: int) -> bool:
        """Return whether a new request should be refused, to leave room for other volumes."""
        waiting = sum(of[volume].waiters for of in (self._operations, self._bytes) if volume in of)
        return waiting >= (1 if self._waiting >= ALL_WAITING_MAX else WAITING_MAX)

    def try_operation(self, volume: int) -> bool:
        """Count a request if it needs no waiting."""
        return _try(self._operations.get(volume), 1)

    async def operation(self, volume: int) -> None:
        """Count a request, and wait for its turn."""
        await self._spend(self._operations.get(volume), 1)

    def try_transfer(self, volume: int, count: int) -> bool:
        """Count bytes if they need no waiting."""
        return _try(self._bytes.get(volume), count)

    async def transfer(self, volume: int, count: int) -> None:
        """Count bytes, and wait for their turn."""
        await self._spend(self._bytes.get(volume), count)

    def may_write(self, volume: int) -> bool:
        """Return whether earlier transfers are paid for. Follow up with `wrote`."""
        return (pace := self._bytes.get(volume)) is None or pace.is_open()

    def wrote(self, volume: int, count: int) -> None:
        """Count bytes without waiting."""
        if (pace := self._bytes.get(volume)) is not None:
            pace.charge(count)

    def _update(self, paces: dict[int, TokenBucket], slot: int, wanted: Mapping[int, int]) -> None:
        for volume in paces.keys() | {volume for volume, rate in wanted.items() if rate}:
            at, state = (len(_SLOTS) * volume + slot) * STATE_BYTES, None
            if self._states is not None:
                state = self._states[at : at + STATE_BYTES].cast("d")
            pace = paces.setdefault(volume, TokenBucket(state))
            pace.set(wanted.get(volume, 0))
            pace.wake()
            if not wanted.get(volume):
                del paces[volume]

    async def _spend(self, pace: TokenBucket | None, amount: int) -> None:
        if pace is not None:
            self._waiting += 1
            try:
                await pace.spend(amount, is_urgent=bool)
            finally:
                self._waiting -= 1


def _try(pace: TokenBucket | None, amount: int) -> bool:
    if pace is None:
        return True
    if is_free := not pace.waiters and pace.is_open():
        pace.charge(amount)
    return is_free
