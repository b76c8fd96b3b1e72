"""Failbacks from an old primary whose machines were all reverted to a snapshot."""

from __future__ import annotations

from typing import Any

import trio

from cfs.core.root import restore_hold, restore_review, sites, volumes
from cfs.core.root.records import JobState
from cfs.fs.root.access import rights as tables
from tests.sim.copies import stopped
from tests.sim.images import Image
from tests.sim.pairs import rights
from tests.sim.pairs.rig import Rig
from tests.sim.pairs.s3 import BUCKET, S3
from tests.sim.pairs.site import Site
from tests.sim.recoveries.refusals import is_public, publish
from tests.sim.recoveries.scenes import SETTLE_S, fail_back


async def images_of(site: Site) -> dict[Any, Image]:
    await trio.sleep(SETTLE_S)
    return {m: Image(m) for m in (*site.cluster.metas(), *site.cluster.storages())}


async def revert(site: Site, images: dict[Any, Image]) -> None:
    async with stopped(site.cluster, *images):
        for machine, image in images.items():
            image.restore(machine)
        site.cluster.watch.forget_history()
    await trio.sleep(2 * SETTLE_S)


async def _write(site: Site, path: str) -> None:
    await site.client(lambda files: files.write_file(path, path.encode(), sync=True))


async def _read(site: Site, path: str) -> str:
    return (await site.client(lambda files: files.read_file(path))).decode()


def _settings(site: Site) -> tuple[Any, ...]:
    server = site.cluster.root_server()
    state = server.replica.state
    entries = [kind.entries(kind.table.read(server.vault, state)) for kind in tables.ALL]
    return entries, volumes.read_all(state)


async def _refused(rig: Rig, site: Site, words: str, **options: Any) -> None:
    """Check that a failback and its dry run fail alike, and change nothing at either site."""

    def everything() -> list[Any]:
        states = [each.cluster.root().state for each in rig.sites]
        roles = [(sites.read_site(state).role, sites.shared(state)) for state in states]
        return [roles, *map(_settings, rig.sites)]

    before = everything()
    for dry_run in (True, False):
        number = (await site.command("site_failback", dry_run=dry_run, **options))["id"]
        await site.wait_for(number)
        job = site.cluster.root_server().jobs.find(number)
        assert job.state == JobState.FAILED, job
        assert words in job.last_error, job
    assert everything() == before
    assert not site.cluster.root_server().jobs.active("merge-plan")


async def _set_aside(rig: Rig, site: Site) -> dict[str, str]:
    """Fail back without a merge, and return the conflicts, which the dry run must have listed."""
    planned = (await fail_back(rig, site, dry_run=True, no_merge=True))["changes"]
    conflicts = dict((await fail_back(rig, site, no_merge=True))["conflicts"])
    listed = {path for path in conflicts if not path.startswith("bucket:")}
    assert {row["path"] for row in planned} == listed, (planned, conflicts)
    await trio.sleep(SETTLE_S)
    return conflicts


async def outdated_rights(rig: Rig) -> None:
    """The promoted site's settings stay, except for a key that the reverted site has revoked."""
    old = rig.primary
    await old.command("s3_key_import", access="gone", secret="s" * 8, user="bob", uid=9, gid=1)
    await old.command("volume_create", name="early")
    await rights.grant(rig)
    await rig.add_secondary()
    new = rig.sites[1]
    assert await rig.catch_up()
    await old.client(lambda files: files.make_directories(f"/{BUCKET}"))
    images = await images_of(old)
    await old.client(lambda files: files.rmdir(1, BUCKET.encode()))
    await publish(old)
    await rights.withdraw(rig)
    await rights.grant(rig)
    await old.command("volume_create", name="late")
    assert await old.job("volume_remove", name="early")
    assert await rig.catch_up()
    with rig.partitioned():
        await new.command("site_failover", site=new.name, accept_loss=True)
        await revert(old, images)
        await old.command("s3_key_remove", access="gone")
    await trio.sleep(SETTLE_S)
    # Its members and API tokens are not replicated, so no failback withdraws them again.
    assert old.cluster.root_server().jobs.active(restore_review.KIND)
    await _refused(rig, new, "run cfs failback --no-merge")
    await _refused(rig, new, "first finish cfs admin review", no_merge=True)
    await new.cfs("admin", "review", "--done")
    expected = _settings(new)
    del expected[0][0]["S3 key gone"]
    conflicts = await _set_aside(rig, new)
    assert _settings(old) == _settings(new) == expected
    assert {f"s3-key:{rig.withdrawn[0]}", "volume:early", f"bucket:/{BUCKET}"} <= conflicts.keys()
    assert "volume:late" not in conflicts
    assert await old.client(is_public)
    await old.client(lambda files: S3(files).require("GET", "k"))


async def _reuse(rig: Rig, command: str, words: str, *, remove: bool = False) -> None:
    await rig.add_secondary()
    old, new = rig.sites
    images = await images_of(old)
    is_volume = command == "volume_create"
    await old.command(command, **({"name": "phys"} if is_volume else {}))
    assert not remove or await old.job("volume_remove", name="phys")
    assert await rig.catch_up()
    with rig.partitioned():
        await revert(old, images)
        await old.command(command, **({"name": "chem"} if is_volume else {}))
        await new.command("site_failover", site=new.name, accept_loss=True)
    await trio.sleep(SETTLE_S)
    for no_merge in (False, True):
        await _refused(rig, new, words, no_merge=no_merge)
    await new.command("site_forget", site=old.name, accept_loss=True)


async def reused_volume(rig: Rig) -> None:
    """A site that has given a volume's number out again is refused."""
    await _reuse(rig, "volume_create", "its volume chem has the number")


async def reused_removed_volume(rig: Rig) -> None:
    """The new volume does not pass for the removed one, whose files would be deleted."""
    await _reuse(rig, "volume_create", "its volume chem has the number", remove=True)


async def reused_key(rig: Rig) -> None:
    """A site that has given a key version out again is refused."""
    await _reuse(rig, "key_rotate", "its volume key 2 differs")


async def former_role(rig: Rig) -> None:
    """Each site in turn is a secondary that goes back to its time as the primary."""
    await rig.add_secondary()
    for number, (old, new) in enumerate((rig.sites, rig.sites[::-1])):
        await old.command("site_failover", site=old.name)
        images = await images_of(old)
        await new.command("site_failover", site=new.name)
        await _write(new, f"/promoted{number}")
        await trio.sleep(SETTLE_S)
        with rig.partitioned():
            await revert(old, images)
            await _write(old, f"/reverted{number}")
        await trio.sleep(SETTLE_S)
        await _refused(rig, new, "run cfs failback --no-merge")
        await _refused(rig, new, "first finish cfs admin review", no_merge=True)
        await new.cfs("admin", "review", "--done")
        conflicts = await _set_aside(rig, old if number else new)
        assert await _read(old, conflicts[f"/reverted{number}"]) == f"/reverted{number}"
        assert await _read(old, f"/promoted{number}") == f"/promoted{number}"
        assert not sites.follows(old.cluster.root().state)
        assert restore_hold.is_held(old.cluster.root().state)
        assert not restore_hold.is_held(new.cluster.root().state)
        await old.cfs("admin", "review", "--done")
        await old.cfs("admin", "release")
        assert await old.job("site_resolve", paths=[f"/reverted{number}"], apply=True)
        assert await _read(old, f"/reverted{number}") == f"/reverted{number}"
        await trio.sleep(SETTLE_S)


async def overruled_failover(rig: Rig) -> None:
    """The withdrawals of a secondary that was reverted and then promoted need a review."""
    first = rig.primary
    for access in ("gone", "kept"):
        await first.command("s3_key_import", access=access, secret="s" * 8, user="b", uid=9, gid=1)
    await publish(first)
    await rig.add_secondary()
    second = rig.sites[1]
    assert await rig.catch_up()
    images = await images_of(second)
    for site in (second, first):
        await site.command("site_failover", site=site.name)
        await trio.sleep(SETTLE_S)
    with rig.partitioned():
        await revert(second, images)
        await second.command("site_failover", site=second.name, accept_loss=True)
        await second.command("s3_key_remove", access="gone")
    await trio.sleep(SETTLE_S)
    jobs = first.cluster.root_server().jobs
    await trio.sleep(SETTLE_S)
    assert [len(job.spec["names"]) for job in jobs.active(restore_review.KIND)] == [1]  # buckets
    assert "S3 key gone" not in _settings(first)[0][0]
    assert jobs.active(restore_review.POLICIES)
    await _refused(rig, first, "first finish cfs admin review", no_merge=True)
    await first.cfs("admin", "review", "--done")
    await fail_back(rig, first, no_merge=True)
    assert not sites.follows(second.cluster.root().state)
    assert _settings(second)[0][0].keys() & {"S3 key gone", "S3 key kept"} == {"S3 key kept"}
