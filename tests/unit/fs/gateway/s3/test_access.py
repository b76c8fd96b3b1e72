"""Tests that a gateway's table of access keys is as new as the request that needs it."""

from unittest import mock

import pytest
import trio
import trio.testing
from botocore.exceptions import ClientError

from cfs.core.api.s3 import Access
from cfs.fs.gateway.s3.auth.access import HOLD_S, PROPAGATION_S, AccessTable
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


def polled(stored, outage, check):
    """Run `check` with a table whose polls get no answer between two times."""

    async def fetch() -> Access:
        if outage[0] <= trio.current_time() < outage[1]:
            await trio.sleep_until(outage[1])
        await trio.sleep(0.1)
        return stored[-1]

    async def main() -> None:
        table = AccessTable(fetch)
        async with trio.open_nursery() as nursery:
            await nursery.start(table.run)
            await check(table)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def held_s(table) -> float:
    began = trio.current_time()
    await table.wait_if_overdue()
    return trio.current_time() - began


@pytest.mark.parametrize("election_at", range(1, 8))
def test_an_election_does_not_prolong_a_removed_key(election_at):
    stored = [Access(keys=(ANN,))]

    async def check(table):
        stored.append(Access())
        await trio.sleep(PROPAGATION_S)
        assert await held_s(table) <= 5
        assert table.key(ANN.access) is None

    polled(stored, (election_at, election_at + 5), check)


def test_only_the_start_of_an_outage_holds_requests():
    async def check(table):
        while trio.current_time() < 30:
            assert not await held_s(table)
            await trio.sleep(0.05)
        await trio.sleep(60)
        assert await held_s(table) == pytest.approx(HOLD_S)
        assert not await held_s(table)
        assert table.key(ANN.access) == ANN

    polled([Access(keys=(ANN,))], (30, 1000), check)


def test_a_request_is_judged_by_the_table_that_it_has_waited_for(served):
    table = served._keys

    async def overdue_reload():
        table._keys = {}

    with (
        mock.patch.object(table, "wait_if_overdue", overdue_reload),
        mock.patch.object(table, "refresh", mock.AsyncMock()),
        pytest.raises(ClientError, match="InvalidAccessKeyId"),
    ):
        served.client(ANN).list_buckets()
    served.do(table.refresh)
