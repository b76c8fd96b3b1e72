"""The rights that both sites serve after the primary has overruled the other."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any
from unittest import mock

import trio

from cfs.core.api import smb
from cfs.core.api.root import GetVolumeKeys
from cfs.core.api.volumes import WHOLE_CLUSTER
from cfs.core.errors import Unavailable
from cfs.core.root import restore_review, sites
from cfs.core.root.events import KEPT_MAX, read_events
from cfs.core.root.jobs import read_jobs
from cfs.fs.client import bucket_settings
from cfs.fs.root.access import rights as tables
from cfs.fs.root.access.smb import SmbCommands
from cfs.fs.root.cluster.rollback import note_rollback
from cfs.fs.root.sites import overruling
from cfs.fs.root.sites.source import Source
from tests.sim.copies import stopped
from tests.sim.engine import CURRENT
from tests.sim.pairs import rights, sessions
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


async def _import_key(site: Site, access: str) -> None:
    await site.command("s3_key_import", access=access, secret="s" * 8, user="b", uid=9, gid=1)


async def _promote_reverted(rig: Rig, images: dict[Any, Any], user: str) -> None:
    """Withdraw every kind of right at the reverted secondary, and let the primary overrule it."""
    second = rig.sites[1]
    with rig.partitioned():
        await revert(second, images)
        await second.command("site_failover", site=second.name, accept_loss=True)
        await rights.withdraw_replicated(second, user)
        await _import_key(second, "stray")
        await second.client(lambda files: S3(files).require("DELETE", "", "policy="))
    await trio.sleep(2 * SETTLE_S)
    assert sites.follows(second.cluster.root().state)


def _held(site: Site, user: str) -> set[str]:
    return set(rights.valid_rights(site, user)) - {f"client {user}", "the token"}  # not replicated


async def _overrule(rig: Rig, images: dict[Any, Any]) -> None:
    """Follow each site's withdrawals at the other one, through restarts and the failback."""
    first, second = rig.sites
    kept, gone = rig.granted
    await rights.grant(rig)  # the snapshot lacks this user, who must not be locked out
    await first.command("s3_key_remove", access=kept)
    await first.command("smb_share_add", name=kept, path="/", allow=["@1"])
    removed = {f"{kind} {gone}" for kind in ("S3 key", "SMB user", "OIDC rule")}
    expected = await _served(first) - removed
    assert len(_held(first, gone)) == 5
    await _promote_reverted(rig, images, gone)
    for _ in range(2):
        assert await _served(first) == expected, await _served(first) ^ expected
        assert not _held(first, gone)
        assert not await first.client(is_public)
        assert await has_review(first)
        begun = _reviews(first)
        await _restart(first)
        assert _reviews(first) == begun
    assert not {f"S3 key {kept}", f"SMB share {kept}"} & await _served(second)
    assert any("run cfs failback" in problem for problem in await first.problems())
    noted = [event.arguments for event in read_events(first.cluster.root().state, 0, KEPT_MAX)]
    assert (f"S3 key {gone}", "removed", second.name) in noted, noted
    listed = json.loads("".join((await first.cfs("admin", "review")).lines))
    assert "public access blocks" in listed["names"][0], listed
    await first.cfs("admin", "review", "--done")
    await first.command("smb_user_add", name=gone, uid=7, gid=1, secret=bytes(16))
    expected.add(f"SMB user {gone}")  # a right that is granted again stays
    await _restart(first)
    assert not await has_review(first)
    assert await _served(first) == expected
    assert await first.client(is_public)
    await fail_back(rig, first, no_merge=True)
    await trio.sleep(SETTLE_S)
    left = "".join((await second.cfs("admin", "review")).lines)
    assert "S3 " not in left, left
    await second.cfs("admin", "review", "--done")  # of its own members
    await second.cfs("admin", "release")
    await _import_key(second, gone)
    await _fail_over(first)
    assert await _served(first) == await _served(second) == expected | {f"S3 key {gone}"}


async def overruled_withdrawals(rig: Rig) -> None:
    """The sites exchange their withdrawals without a failback."""
    first, second, images = await _pair(rig)
    await _fail_over(second, first)
    await _overrule(rig, images)


async def overruled_twice(rig: Rig) -> None:
    """Withdrawals and the review cover the next secondary, and a repetition in one term."""
    first, second, images = await _pair(rig)
    await _fail_over(second, first)
    for user in rig.granted:
        with mock.patch.object(overruling, "EVENTS_MAX", 2):
            await _promote_reverted(rig, images, user)
        noted = read_events(first.cluster.root().state, 0, KEPT_MAX)
        assert [e.arguments[0] for e in noted if e.code == "more_withdrawn"][-1] == "3"
        await revert(second, images)
        assert await rig.catch_up()
        for site in rig.sites:
            assert not _held(site, user)
            assert not await site.client(is_public)
        await first.cfs("admin", "review", "--done")
        assert await rig.catch_up()
        await trio.sleep(SETTLE_S)
        assert await second.client(is_public)
    await _fail_over(second)
    assert not any(_held(second, user) for user in rig.granted)


async def forced_beside_an_old_review(rig: Rig) -> None:
    """A review that stayed behind at a planned failover does not hide the next one."""
    first, second, images = await _pair(rig)
    await _fail_over(second, first)
    await _promote_reverted(rig, images, rig.granted[0])
    await revert(second, images)
    assert await rig.catch_up()
    await _fail_over(second)
    await second.cfs("admin", "review", "--done")
    await _import_key(second, "later")

    async def add_bucket(files: Any) -> None:
        directory = await files.mkdir(1, b"added", 0o755)
        await files.setxattr(directory.ino, bucket_settings.PREFIX + b"policy", b"{}")

    await second.client(add_bucket)
    await trio.sleep(2 * SETTLE_S)
    with rig.partitioned():
        await first.command("site_failover", site=first.name, accept_loss=True)
        await trio.sleep(SETTLE_S)
        listed = "".join((await first.cfs("admin", "review")).lines)
    assert "S3 key later" in listed, listed
    assert "the policy of S3 bucket added" in listed, listed


async def overruled_before_a_failover(rig: Rig) -> None:
    """A planned failover takes the unfinished review along."""
    first, second, images = await _pair(rig)
    await _fail_over(second, first)
    await _promote_reverted(rig, images, rig.granted[0])
    await revert(second, images)
    assert await rig.catch_up()
    await _fail_over(second)
    await trio.sleep(SETTLE_S)
    assert await has_review(second)
    assert not await second.client(is_public)
    for site in rig.sites:
        await site.cfs("admin", "review", "--done")
    await _fail_over(first)
    await trio.sleep(SETTLE_S)
    for site in rig.sites:
        assert not await has_review(site)
        assert await site.client(is_public)


async def overruled_one_way(rig: Rig) -> None:
    """The primary follows a site that stays writable, and asks for a review when that stops."""
    first, second, images = await _pair(rig)
    await _fail_over(second, first)
    with mock.patch.object(Source, "_stop"):  # as if it could not reach the primary
        with rig.partitioned():
            await revert(second, images)
            await second.command("site_failover", site=second.name, accept_loss=True)
        for user in rig.granted:
            await trio.sleep(2 * SETTLE_S)
            assert _held(first, user)
            await rights.withdraw_replicated(second, user)
            await trio.sleep(SETTLE_S)
            assert not _held(first, user)
        await first.cfs("admin", "review", "--done")
    await trio.sleep(2 * SETTLE_S)
    assert await has_review(first)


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
    """Nor does that review keep them from being applied while it is unfinished."""
    first, second, images = await _pair(rig)
    await _fail_over(second)
    with rig.partitioned():
        await first.command("site_failover", site=first.name, accept_loss=True)
    await _overrule(rig, images)


async def overruled_sessions(rig: Rig) -> None:
    """The primary ends the sessions that the other site has revoked, and does so once."""
    first, second, images = await _pair(rig)
    await _fail_over(second, first)
    await sessions.issue(rig)
    rig.ended_sessions += rig.sessions
    with rig.partitioned():
        await revert(second, images)
        await second.command("site_failover", site=second.name, accept_loss=True)
        await second.command("s3_sessions_revoke")
        theirs = (await sessions.polled_access(second)).seal
    await trio.sleep(2 * SETTLE_S)
    await sessions.check(rig)
    seal = (await sessions.polled_access(first)).seal
    assert seal.key not in (b"", theirs.key)
    await _restart(first)
    assert (await sessions.polled_access(first)).seal == seal


async def overruled_without_a_seal(rig: Rig) -> None:
    """The sessions also end if the other site has noted its revert, which deletes its seal."""
    first, second, images = await _pair(rig)
    await _fail_over(second, first)
    await sessions.issue(rig)
    rig.ended_sessions += rig.sessions
    with rig.partitioned():
        await revert(second, images)
        await second.command("site_failover", site=second.name, accept_loss=True)
        await second.command("s3_sessions_revoke")
        await note_rollback(second.cluster.root_server().replica, witnesses=())
    await trio.sleep(2 * SETTLE_S)
    await sessions.check(rig)


async def overruled_by_a_diverged_site(rig: Rig) -> None:
    """A diverged site that is promoted by force applies the other site's withdrawals, once."""
    first, second, _ = await _pair(rig)
    kept, gone = rig.granted
    with rig.partitioned():
        await second.command("site_failover", site=second.name, accept_loss=True)
        await rights.withdraw_replicated(second, gone)
    await trio.sleep(2 * SETTLE_S)
    assert sites.follows(first.cluster.root().state)
    with rig.partitioned():
        await first.command("site_failover", site=first.name, accept_loss=True)
    await trio.sleep(2 * SETTLE_S)
    assert sites.follows(second.cluster.root().state)
    assert not _held(first, gone)
    assert len(_held(first, kept)) == 5
    await first.command("smb_user_add", name=gone, uid=7, gid=1, secret=bytes(16))
    await _restart(first)
    assert f"SMB user {gone}" in await _served(first)


async def overruled_narrows_first(rig: Rig) -> None:
    """The primary does not take the other site's narrowing for a withdrawal."""
    first, second, images = await _pair(rig)
    kept, gone = rig.granted
    await _fail_over(second, first)
    await first.command("smb_share_add", name=kept, path="/", allow=["@1"])
    with mock.patch.object(overruling.Overruling, "_apply", side_effect=Unavailable("one way")):
        with rig.partitioned():
            await revert(second, images)
            await second.command("site_failover", site=second.name, accept_loss=True)
            await second.command("smb_share_add", name=kept, path="/", allow=["@2"])
            await rights.withdraw_replicated(second, gone)
        await trio.sleep(2 * SETTLE_S)
        assert f"SMB share {kept}" not in await _served(second)
        await first.command("smb_share_add", name=kept, path="/", allow=["@2"])
    await trio.sleep(4 * SETTLE_S)
    assert not _held(first, gone)
    assert f"SMB share {kept}" in await _served(first)


async def merged_promotion(rig: Rig) -> None:
    """An old snapshot of a promotion that a failback has merged withdraws nothing."""
    await _pair(rig)
    await _revert_to_merged(rig)


async def merged_in_an_earlier_term(rig: Rig) -> None:
    """Nor does it if the primary last saw the other site as its secondary before that promotion."""
    await _pair(rig)
    with mock.patch.object(overruling.Overruling, "_settle"):
        await _revert_to_merged(rig)


async def _revert_to_merged(rig: Rig) -> None:
    first, second = rig.sites
    user = rig.granted[0]
    with rig.partitioned():
        await second.command("site_failover", site=second.name, accept_loss=True)
        await second.command("smb_user_remove", name=user)
        images = await images_of(second)
    await trio.sleep(2 * SETTLE_S)
    await fail_back(rig, second)
    await first.command("smb_user_add", name=user, uid=7, gid=1, secret=bytes(16))
    await first.cfs("snapshot", "delete", "last-common-2")  # which would show the merge too
    assert await rig.catch_up()
    before = await _served(first)
    await revert(second, images)
    for _ in range(2):
        assert sites.follows(second.cluster.root().state)
        assert await _served(first) == before
        assert f"SMB user {user}" in "".join((await first.cfs("admin", "review")).lines)
        await _restart(first)


async def nothing_overruled(rig: Rig) -> None:
    """Failovers, a failback and the revert of a secondary withdraw nothing."""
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
