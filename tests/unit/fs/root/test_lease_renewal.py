"""The root leader renews the leases of gateways while its disk is slow, but not once deposed."""

from unittest.mock import AsyncMock

import pytest
import trio

from cfs.core.address_leases import TAKEOVER_S
from cfs.core.api import smb
from cfs.core.api.gateways import GatewayHeartbeat
from cfs.core.errors import NotLeader
from tests.unit.fs.root.promises.stage import staged

ADDRESS = "192.0.2.10"


async def renews_address(stage):
    beat = GatewayHeartbeat(version="", services=(), eligible=(ADDRESS,))
    return (await stage.rpc("root.gateway", beat, "gateway", "g")).granted == (ADDRESS,)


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
