"""The root leader renews the leases of gateways while its disk is slow, but not once deposed."""

from unittest.mock import AsyncMock

import pytest
import trio

from cfs.core.address_leases import TAKEOVER_S
from cfs.core.api import smb
from cfs.core.api.gateways import GatewayHeartbeat
from cfs.core.errors import NotLeader, Unavailable
from cfs.fs.root.runtime.tables import SHIELD_S
from tests.unit.fs.root.promises.stage import staged

ADDRESS = "192.0.2.10"


async def renews_address(stage, name="g"):
    beat = GatewayHeartbeat(version="", services=(), eligible=(ADDRESS,))
    return (await stage.rpc("root.gateway", beat, "gateway", name)).granted == (ADDRESS,)


async def renews_shares(stage):
    return (await stage.rpc("root.smb", smb.Poll(holding=True), "gateway", "g")).leased


async def grant_leases(stage):
    await stage.admin("gateway_address_add", address=ADDRESS)
    await renews_address(stage)
    await trio.sleep(TAKEOVER_S)
    assert await renews_address(stage)
    assert await renews_shares(stage)


@staged()
async def test_renewals_do_not_wait_until_the_leader_has_applied_its_log(stage):
    await grant_leases(stage)
    stage.replica.group.read_barrier = trio.sleep_forever
    with trio.fail_after(1):
        assert await renews_address(stage)
        assert await renews_shares(stage)


@staged()
async def test_a_leader_without_its_own_lease_renews_only_after_asking_its_followers(stage):
    await grant_leases(stage)
    group = stage.replica.group
    group.holds_lease = lambda: False
    for renews in (renews_address, renews_shares):
        group.read_barrier = AsyncMock()
        assert await renews(stage)
        group.read_barrier = AsyncMock(side_effect=NotLeader("deposed", leader=2))
        with pytest.raises(NotLeader):
            await renews(stage)


def slow_down_writes(stage, seconds=3):
    propose = stage.replica.group.propose

    async def slowly(data):
        await trio.sleep(seconds)
        return await propose(data)

    stage.replica.group.propose = slowly


@staged()
async def test_short_attempts_obtain_leases_that_need_slow_log_writes(stage):
    await stage.admin("gateway_address_add", address=ADDRESS)
    slow_down_writes(stage, seconds=6)
    obtained = set()

    async def keep_trying(renews):
        while True:
            with trio.move_on_after(2):
                if await renews(stage):
                    obtained.add(renews)
            await trio.sleep(0.2)

    stage.nursery.start_soon(keep_trying, renews_address)
    stage.nursery.start_soon(keep_trying, renews_shares)
    await trio.sleep(60)
    assert obtained == {renews_address, renews_shares}


@staged()
async def test_a_heartbeat_that_has_timed_out_registers_its_gateway_but_does_not_count(stage):
    await stage.admin("gateway_address_add", address=ADDRESS)
    slow_down_writes(stage)
    with trio.move_on_after(2) as attempt:
        await renews_address(stage)
    assert attempt.cancelled_caught
    (gateway,) = (await stage.server.status.build()).gateways
    assert gateway.state != "up"


@staged()
async def test_a_registration_on_a_hung_disk_ends_and_frees_the_tables(stage):
    propose = stage.replica.group.propose
    slow_down_writes(stage, seconds=10 * SHIELD_S)
    with trio.fail_after(SHIELD_S + 1), pytest.raises(Unavailable, match="not stored in time"):
        await renews_address(stage)
    stage.replica.group.propose = propose
    await grant_leases(stage)


@staged()
async def test_a_leaving_gateway_hands_its_address_back_before_the_log_is_written(stage):
    await grant_leases(stage)
    await renews_address(stage, "other")
    slow_down_writes(stage)

    async def leave():
        with trio.move_on_after(2):
            beat = GatewayHeartbeat(version="", services=(), leaving=True)
            await stage.rpc("root.gateway", beat, "gateway", "g")

    stage.nursery.start_soon(leave)
    await trio.sleep(0.1)
    assert await renews_address(stage, "other")
    await trio.sleep(7)
    assert [gateway.name for gateway in (await stage.server.status.build()).gateways] == ["other"]
