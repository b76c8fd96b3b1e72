"""The metadata restores for which the storage nodes are stopped, restarted or not asked."""

from __future__ import annotations

import json
from typing import Any

import trio

from cfs.core.errors import Refused
from cfs.core.root.records import JobState
from cfs.fs.gateway.s3.auth.policy import ARN
from tests.sim.pairs import mishaps, rights, steps
from tests.sim.pairs.rig import TINY, Rig
from tests.sim.pairs.s3 import BUCKET, S3
from tests.sim.pairs.site import MASTER_KEY, Site
from tests.sim.recoveries.scenes import SETTLE_S, fail_back, has_review


async def stopped_storage(rig: Rig) -> None:
    """The node refuses to start without the storage nodes, and then asks for a review."""
    site, cluster = rig.primary, rig.primary.cluster
    await rights.grant(rig)
    await rights.grant(rig)
    await mishaps.back_up_metadata(rig)
    await rights.withdraw(rig)
    for storage in cluster.storages():  # at once, so the withdrawal must have been durable
        cluster.held_down.add(storage.name)
        storage.cut_power(None)
    machine = await mishaps.lose_and_restore(rig)
    try:
        await mishaps.first_start(rig, machine)
    except Refused as error:
        rig.require(storage.name in str(error) and "--map-from" in str(error), str(error))
    else:
        rig.require(False, "the restored node has started without a storage node")
    cluster.held_down.intersection_update({machine.name})
    await mishaps.first_start(rig, machine)
    await mishaps.resume(rig, site)
    rights.check(rig)
    (kept,), (withdrawn,) = rig.granted, rig.withdrawn
    listed = "".join((await site.cfs("admin", "review")).lines)
    rig.require(f"S3 key {kept}" in listed and f"key {withdrawn}" not in listed, listed)
    await site.cfs("admin", "release")
    rig.require(await has_review(site), "the review has ended with the release")
    await site.cfs("admin", "review", "--done")
    await trio.sleep(2)
    rig.require(not await has_review(site), "the review does not end")


async def publish(site: Site) -> None:
    """Make a bucket with a public policy, a private one and a plain directory."""
    await site.command("s3_key_create", user="root", uid=0, gid=0)
    await site.command("s3_user_add", name="ann")
    public = {"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": f"{ARN}{BUCKET}/*"}

    async def store(files: Any) -> None:
        await files.make_directories("/without-policy")
        private = await files.make_directories("/private")
        await files.setxattr(private.ino, b"trusted.s3.ownership", b'"BucketOwnerEnforced"')
        for request in (
            (),
            ("k", "", b"x"),
            ("", "policy=", json.dumps({"Statement": public}).encode()),
        ):
            await S3(files).require("PUT", *request)

    await site.client(store)


async def is_public(files: Any) -> bool:
    s3 = S3(files)
    await s3.require("GET", "k")
    s3._signed = lambda *_: {}
    return (await s3.request("GET", "k")).status == 200


async def withdrawn_at_old_primary(rig: Rig) -> None:
    """A policy outlasts a planned failover, but its deletion outlasts a forced one."""
    old = rig.primary
    await publish(old)
    await rig.add_secondary()
    new = rig.secondary
    assert new is not None
    rig.require(await rig.catch_up(), "the secondary does not catch up")
    for site in (new, old):
        await site.command("site_failover", site=site.name)
        rig.require(await site.client(is_public), "a planned failover has closed the bucket")
        await trio.sleep(SETTLE_S)
    with rig.partitioned():
        await old.client(lambda files: S3(files).require("DELETE", "", "policy="))
        await new.command("site_failover", site=new.name, accept_loss=True)
        rig.require(not await new.client(is_public), "the failover has opened the bucket")
        await new.client(lambda files: S3(files).require("PUT", "later", "", b"x"))
        await trio.sleep(SETTLE_S)
        listed = "".join((await new.cfs("admin", "review")).lines)
        rig.require(f"the policy of S3 bucket {BUCKET}" in listed, listed)
    await trio.sleep(SETTLE_S)
    await fail_back(rig, new)
    await trio.sleep(SETTLE_S)
    for site in rig.sites:
        rig.require(not await has_review(site), "the failback does not end the review")
        rig.require(not await site.client(is_public), "the failback has opened the bucket")


async def withdrawn_since_full_backup(rig: Rig) -> None:
    """A restored cluster applies its bucket policies only after their review."""
    await publish(rig.primary)
    await steps.back_up(rig)
    site = rig.new_site("new.", TINY)
    await site.start(rig.nursery)
    restored = await site.backup("restore", "--master-key", MASTER_KEY)
    rig.require(not await site.client(is_public), f"the restore has opened the bucket: {restored}")
    await trio.sleep(SETTLE_S)
    listed = "".join((await site.cfs("admin", "review")).lines)
    rig.require(f"the policy of S3 bucket {BUCKET}" in listed, listed)
    await site.cfs("admin", "review", "--done")
    rig.require(await site.client(is_public), "the policy stays suspended after its review")


async def withdrawn_policy(rig: Rig) -> None:
    """A bucket policy that was deleted after the backup allows nothing until its review."""
    site = rig.primary
    await publish(site)
    await mishaps.back_up_metadata(rig)
    rig.require(await site.client(is_public), "the policy allows nothing")
    await site.client(lambda files: S3(files).require("DELETE", "", "policy="))
    await mishaps.first_start(rig, await mishaps.lose_and_restore(rig))
    await mishaps.resume(rig, site)
    await site.cfs("admin", "release")
    rig.require(not await site.client(is_public), "the restore has opened the bucket")
    await trio.sleep(60)
    listed = "".join((await site.cfs("admin", "review")).lines)
    rig.require(f"bucket {BUCKET}" in listed and "without-policy" not in listed, listed)
    rig.require("S3 users to S3 bucket private" in listed, listed)
    rig.require(await has_review(site), "the status asks for no review")
    rig.require(not await site.client(is_public), "the bucket is open before its review")
    await site.cfs("admin", "review", "--done")
    rig.require(await site.client(is_public), "the policy stays suspended after its review")


async def unknown_class(rig: Rig) -> None:
    """Without the newer map, data in a newer class is neither linked nor declared lost."""
    site = rig.primary
    await steps.write(rig, 6)
    await mishaps.back_up_metadata(rig)
    await site.command("class_create", name="later", disks="any", profile=[1, 1])
    rig.require(await site.job("class_assign", path="/data", name="later"), "no assignment")
    await steps.wait(rig, 12)
    await mishaps.first_start(rig, await mishaps.lose_and_restore(rig, "--no-newer-map"))
    with trio.fail_after(mishaps.RELINK_S):
        while (server := site.cluster.root_server()) is None or not any(  # noqa: ASYNC110
            job.state == JobState.FAILED for job in server.jobs.active("relink")
        ):
            await trio.sleep(0.5)
    problems = await site.problems()
    rig.require(any("storage class" in p and "--map-from" in p for p in problems), str(problems))
