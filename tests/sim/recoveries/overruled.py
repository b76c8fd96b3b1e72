"""The rights that a primary serves between overruling a site and the failback."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import trio

from cfs.core.api import smb
from cfs.core.api.root import GetVolumeKeys
from cfs.core.api.volumes import WHOLE_CLUSTER
from cfs.core.root import restore_review, sites
from cfs.core.root.jobs import read_jobs
from cfs.fs.root.access import rights as tables
from cfs.fs.root.access.seals import read_stamps
from cfs.fs.root.access.smb import SmbCommands
from tests.sim.copies import stopped
from tests.sim.engine import CURRENT
from tests.sim.pairs import rights
from tests.sim.pairs.rig import Rig
from tests.sim.pairs.s3 import S3
from tests.sim.pairs.site import Site
from tests.sim.recoveries.refusals import is_public, publish
from tests.sim.recoveries.reverts import images_of, revert
from tests.sim.recoveries.scenes import SETTLE_S, fail_back, has_review


async def _served(site: Site) -> set[str]:
    """Name the entries that a site sends to its gateways and has not disabled."""

    async def fetch(_files: Any) -> Any:
        request = GetVolumeKeys(access=True, nfs=True)
        return await CURRENT.get().node.process.leader.call("root.keys", request)

    reply = await site.client(fetch)
    server = site.cluster.root_server()
    commands = SmbCommands(server.replica, server.vault, frozenset, None)
    gateway = SimpleNamespace(peer=SimpleNamespace(name="gw", role="gateway", scope=WHOLE_CLUSTER))
    polled = await commands._poll(gateway, smb.Poll(resigns=True), None)
    values = {tables.ACCESS: reply.access, tables.OIDC: reply.access.oidc}
    values |= {tables.EXPORTS: reply.nfs, tables.SMB: polled.table}
    return {
        name
        for kind in tables.ALL
        for name, entry in kind.entries(values[kind.table]).items()
        if getattr(entry, "enabled", True)
    }


def _reviews(site: Site) -> list[int]:
    kinds = restore_review.KIND, restore_review.POLICIES
    return [job.number for job in read_jobs(site.cluster.root().state) if job.kind in kinds]


async def _restart(site: Site) -> None:
    async with stopped(site.cluster, *site.cluster.metas()):
        pass
    await trio.sleep(2 * SETTLE_S)


async def _pair(rig: Rig) -> tuple[Site, Site, dict[Any, Any]]:
    """Return both sites with two users and a public bucket, and a snapshot of the secondary."""
    await publish(rig.primary)
    await rights.grant(rig)
    await rights.grant(rig)
    await rig.add_secondary()
    first, second = rig.sites
    assert await rig.catch_up()
    return first, second, await images_of(second)


async def _fail_over(*order: Site) -> None:
    for site in order:
        await site.command("site_failover", site=site.name)
        await trio.sleep(SETTLE_S)


async def _overrule(rig: Rig, images: dict[Any, Any]) -> None:
    """Withdraw every kind of right at the reverted secondary, and follow them at the primary."""
    first, second = rig.sites
    gone = rig.granted[1]
    await rights.grant(rig)  # the snapshot lacks this user, who must not be locked out
    before = await _served(first)
    of_user = {name for name in before if name.endswith((f" {gone}", rights.network_of(gone)))}
    of_user.remove(f"OIDC provider {gone}")
    assert len(of_user) == 5, of_user
    with rig.partitioned():
        await revert(second, images)
        await second.command("site_failover", site=second.name, accept_loss=True)
        await rights.withdraw_replicated(second, gone)
        await second.client(lambda files: S3(files).require("DELETE", "", "policy="))
    await trio.sleep(2 * SETTLE_S)
    assert sites.follows(second.cluster.root().state)
    for _ in range(2):
        assert await _served(first) == before - of_user, await _served(first) & of_user
        assert not await first.client(is_public)
        assert await has_review(first)
        begun = _reviews(first)
        await _restart(first)
        assert _reviews(first) == begun
    server = first.cluster.root_server()  # a console signs in only by a rule with a stamp
    stamps = read_stamps(server.vault, server.replica.state)
    assert stamps.keys() & set(rig.granted) == set(rig.granted) - {gone}, stamps
    listed = json.loads("".join((await first.cfs("admin", "review")).lines))
    assert set(listed["names"][: listed["suspended"]]) == of_user, listed
    await first.command("s3_key_remove", access=gone)
    await first.cfs("admin", "review", "--done")
    await _restart(first)
    assert not await has_review(first)
    assert await _served(first) == before - {f"S3 key {gone}"}
    assert await first.client(is_public)
    await fail_back(rig, first, no_merge=True)
    await trio.sleep(SETTLE_S)
    assert await _served(second) == before - {f"S3 key {gone}"}


async def overruled_withdrawals(rig: Rig) -> None:
    """The primary suspends what the overruled site has withdrawn, without a failback."""
    first, second, images = await _pair(rig)
    await _fail_over(second, first)
    await _overrule(rig, images)


async def overruled_after_review(rig: Rig) -> None:
    """The finished review of the primary's own forced failover does not cover them."""
    first, second, images = await _pair(rig)
    await _fail_over(second)
    with rig.partitioned():
        await first.command("site_failover", site=first.name, accept_loss=True)
        await trio.sleep(SETTLE_S)
        await first.cfs("admin", "review", "--done")
    await _overrule(rig, images)


async def overruled_during_review(rig: Rig) -> None:
    """Nor does that review keep them from being suspended while it is unfinished."""
    first, second, images = await _pair(rig)
    await _fail_over(second)
    with rig.partitioned():
        await first.command("site_failover", site=first.name, accept_loss=True)
    await _overrule(rig, images)


async def nothing_overruled(rig: Rig) -> None:
    """Failovers, a failback and the revert of a secondary suspend nothing."""
    first, second, images = await _pair(rig)
    before = await _served(first)
    await _fail_over(second, first)
    await revert(second, images)
    assert await rig.catch_up()
    assert not _reviews(first) + _reviews(second)
    with rig.partitioned():
        await second.command("site_failover", site=second.name, accept_loss=True)
        await trio.sleep(SETTLE_S)
        await second.cfs("admin", "review", "--done")
        begun = _reviews(second)
    await trio.sleep(2 * SETTLE_S)
    assert sites.follows(first.cluster.root().state)
    assert await _served(second) == before
    await fail_back(rig, second)
    await trio.sleep(SETTLE_S)
    assert (_reviews(first), _reviews(second)) == ([], begun)
    assert await _served(first) == before
    assert await first.client(is_public)
