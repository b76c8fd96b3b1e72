"""Tests that a gateway's table of access keys is as new as the request that needs it."""

import trio
import trio.testing

from cfs.core.api.s3 import Access
from cfs.fs.gateway.s3.auth.access import AccessTable
from tests.unit.fs.gateway.s3.served import ANN


def test_a_new_key_is_found_while_unknown_keys_cause_reloads() -> None:
    stored, reloads = [Access()], []

    async def fetch() -> Access:
        table = stored[-1]
        reloads.append(trio.current_time())
        await trio.sleep(0.2)
        return table

    async def main() -> None:
        table = AccessTable(fetch)
        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(table.refresh)
            await trio.sleep(0.1)  # a reload is in progress, and has read the old table
            stored.append(Access(keys=(ANN,)))
            await table.refresh()
            assert table.key(ANN.access) == ANN

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(reloads) == 2
