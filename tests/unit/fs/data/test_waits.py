"""Tests that `/health` reports reads and writes that are stuck waiting for storage nodes."""

from __future__ import annotations

from types import SimpleNamespace

import trio
from storage_twin import Cluster, noise, run

from cfs.core.api.cluster import Profile
from cfs.fs.client.reader import Reader
from cfs.fs.data.uploader import Run
from cfs.fs.data.waits import Waits
from cfs.fs.metrics.clients import STORAGE_S, health_error


def test_health_fails_while_a_write_or_a_read_waits_and_recovers_with_it() -> None:
    cluster = Cluster(3, Profile(2, 1))
    data = noise(300_000)

    async def main() -> None:
        client = SimpleNamespace(
            uploads=cluster.uploader(),
            fetches=cluster.fetcher(),
            read_waits=Waits(),
            session=SimpleNamespace(silent_s=lambda: 0.0),
            limits=SimpleNamespace(timeout_s=60),
            deadline=lambda: float("inf"),
        )
        files = SimpleNamespace(client=client)
        [extents] = await client.uploads.write([Run(0, data)])
        for operation in (
            lambda: client.uploads.write([Run(0, noise(300_000, 2))]),
            lambda: Reader._fetch(files, extents, 0, len(data)),
        ):
            for node in cluster.nodes.values():
                node.down = True
            async with trio.open_nursery() as nursery:
                nursery.start_soon(operation)
                await trio.sleep(STORAGE_S / 2)
                assert health_error(files) == ""
                await trio.sleep(STORAGE_S)
                assert health_error(files).startswith("storage nodes have not responded for 2")
                for node in cluster.nodes.values():
                    node.down = False
            assert health_error(files) == ""

    run(main)
