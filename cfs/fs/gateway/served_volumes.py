"""A gateway's copy of the table of volumes: their names, roots and limits."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

from cfs.core.api.volumes import Phase, Volume, Volumes
from cfs.fs.client.files import Files
from cfs.fs.client.volume_rates import VolumeRates
from cfs.net.periodic import run_periodically
from cfs.net.reloads import Reloads
from cfs.net.workers import Worker

POLL_S = 1.0
"""The interval at which the volume epoch of the cluster map is compared, without a request."""


class ServedVolumes:
    """The volumes that a gateway can serve besides the default one; none without `fetch`."""

    def __init__(
        self, fetch: Callable[[], Awaitable[Volumes]] | None = None, shared: int | None = None
    ) -> None:
        self.rates = VolumeRates(shared)
        self._fetch = fetch
        self._epoch = 0
        self._by_number: dict[int, Volume] = {}
        self._in_use: set[int] = set()
        self._reloads = Reloads(self._load)

    def adopt(self, files: Files) -> None:
        """Make a protocol's client share this gateway's limits, and keep its volumes apart.

        No name or link then leads from one volume to another; protocols start at `Volume.root`.
        """
        files.client.volume_rates, files.client.reaches_volumes = self.rates, False

    def get(self, number: int) -> Volume | None:
        """Return a volume that is ready, or None."""
        return self._by_number.get(number)

    async def learn(self, numbers: Iterable[int]) -> None:
        """Fetch the table if one of these volumes may be newer than it. Raises CfsError.

        A new volume gets its limits in a second step, so its first use always fetches the table.
        """
        wanted = set(filter(None, numbers))
        if not wanted <= self._in_use:
            await self._reloads.reload()
            self._in_use |= wanted & self._by_number.keys()

    async def follow(self, epoch: Callable[[], int]) -> None:
        """Fetch the table whenever the cluster map announces a change, until cancelled."""

        async def step() -> None:
            if epoch() != self._epoch:
                await self._reloads.reload()

        await run_periodically(
            step,
            POLL_S,
            rests=lambda: epoch() == self._epoch,
            worker=Worker("gateway-volumes"),
            failure_event="volumes_not_fetched",
        )

    async def _load(self) -> None:
        if self._fetch is None:
            return
        table = await self._fetch()
        self._epoch = table.epoch
        self._by_number = {v.number: v for v in table.volumes if v.phase == Phase.READY}
        self._in_use &= self._by_number.keys()
        self.rates.set_limits({n: volume.limits for n, volume in self._by_number.items()})
