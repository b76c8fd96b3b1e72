"""When a gateway fetches the table of volumes."""

import trio

from cfs.core.api.volumes import Limits, Phase, Volume, Volumes
from cfs.fs.gateway.served_volumes import ServedVolumes


def test_the_first_use_of_a_volume_finds_the_limits_that_followed_its_creation():
    limits = [Limits(), Limits(operations_per_s=10)]

    async def fetch():
        new = Volume(
            number=1, name="new", phase=Phase.READY, created_ms=0, root=9, limits=limits.pop(0)
        )
        return Volumes(epoch=1, volumes=(new,))

    async def main():
        volumes = ServedVolumes(fetch)
        await volumes.learn([2])
        assert not volumes.rates.limits_operations
        await volumes.learn([0, 1])
        assert volumes.rates.limits_operations
        await volumes.learn([0, 1])  # a third fetch would fail

    trio.run(main)
