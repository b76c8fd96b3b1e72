"""Tests a secondary site: its own snapshots, pause, throttle, full disks and site loss."""

from __future__ import annotations

import json
import os
import random
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from cfs.cli.up_metrics import TARGETS
from tests.system.cluster import Cluster, cfs, run, until
from tests.system.test_metrics import metric_value
from tests.system.test_s3 import client
from tests.unit.fs.gateway.s3.served import http_request

pytestmark = pytest.mark.acceptance

TINY = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--groups", 16)
MIB = 1 << 20
LARGE = random.Random(1).randbytes(MIB)
WAIT_S = 120


class Site(Cluster):
    """A cluster of one metadata node and one storage node."""

    def __init__(self, base: Path, name: str) -> None:
        super().__init__(base / "state", base / "mnt")
        self.name = name

    def admin(self, *args: object, check: bool = True):
        return cfs(*args, "--dir", self.state / "admin", check=check)

    def query(self, *args: object):
        return json.loads(self.admin(*args, "--json").stdout)

    def follow(self, primary: Site) -> None:
        invitation = primary.state.parent / "invitation"
        invitation.write_text(primary.query("site", "invite", self.name)["invitation"])
        self.up("--name", self.name, "--follow", invitation, "--metrics", *TINY)
        self.admin("admin", "set", "site_period_s", 1)
        self.catch_up(primary)

    def catch_up(self, primary: Site) -> None:
        marker = f"marker-{time.monotonic_ns()}"
        cfs("sync", primary.mount)
        (primary.mount / marker).touch()
        until(
            (self.mount / marker).exists, seconds=WAIT_S, what=lambda: self.query("site", "status")
        )

    def until_problem(self, text: str) -> None:
        until(
            lambda: any(text in line for line in self.status()["problems"]),
            seconds=WAIT_S,
            what=lambda: self.status()["problems"],
        )

    def metric(self, name: str) -> float | None:
        targets = json.loads((self.state / TARGETS).read_text())
        (address,) = (t["targets"][0] for t in targets if t["labels"]["instance"] == "meta1")
        return metric_value(address, name)

    def assert_keeps_files(self) -> None:
        kept = self.mount / ".snapshots/mine/dir"
        assert (kept / "small").read_text() == "precious"
        assert (kept / "large").read_bytes() == LARGE
        assert os.getxattr(kept / "small", "user.colour") == b"blue"


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[tuple[Site, Site]]:
    a, b = Site(tmp_path / "a", "site-a"), Site(tmp_path / "b", "site-b")
    with ExitStack() as stack:
        stack.callback(a.down)
        a.up("--name", a.name, "--newest-level", "--shards", 2, *TINY)
        (a.mount / "dir").mkdir()
        (a.mount / "dir/small").write_text("precious")
        (a.mount / "dir/large").write_bytes(LARGE)
        os.setxattr(a.mount / "dir/small", "user.colour", b"blue")
        stack.callback(b.down)
        b.follow(a)
        yield a, b


def destroy_files(a: Site, b: Site) -> None:
    """Take a snapshot at the secondary site, then emulate ransomware at the primary.

    The snapshot is named `mine`.
    """
    assert b.query("snapshot", "create", "mine")["local"]
    (a.mount / "dir/small").write_text("encrypted")
    (a.mount / "dir/large").unlink()
    a.admin("snapshot", "create", "mine")
    b.catch_up(a)


def test_the_secondary_keeps_its_snapshots_and_controls_replication(sites):
    a, b = sites
    b.admin("snapshot", "schedule", "--keep", "daily=2")
    destroy_files(a, b)
    b.assert_keeps_files()
    (shadowed,) = (b.mount / ".snapshots").glob("mine@*")
    assert (shadowed / "dir/small").read_text() == "encrypted"
    assert (
        "site-b is a secondary of site-a"
        in b.admin("snapshot", "delete", shadowed.name, check=False).stderr
    )
    a.admin("snapshot", "delete", "mine")
    until(lambda: list((b.mount / ".snapshots").glob("local-daily-*")), seconds=WAIT_S, what="none")

    assert a.query("site", "throttle", "256K")["rate"] == 256 << 10
    until(lambda: b.query("site", "status")["rate"], seconds=WAIT_S, what="the limit is unknown")
    began = time.monotonic()
    (a.mount / "slow").write_bytes(random.Random(2).randbytes(MIB))
    for _ in range(2):  # the second pass makes up for the burst of the first
        b.catch_up(a)
    assert time.monotonic() - began > 2
    assert b.metric("cfs_site_received_bytes_total") > 2 * MIB
    a.admin("site", "throttle", "none")

    assert b.query("site", "pause")["paused"]
    (a.mount / "late").write_text("written while paused")
    cfs("sync", a.mount)
    a.until_problem("paused: run cfs site resume at site-b")
    assert a.query("site", "resume")["paused"]
    until(lambda: (b.metric("cfs_site_lag_seconds") or 0) > 4, seconds=WAIT_S, what="no lag")
    assert "paused" in b.admin("failover", "site-b", check=False).stderr
    assert not (b.mount / "late").exists()

    b.admin("failover", "site-b", "--accept-loss")
    for site in (a, b):
        site.until_problem("run cfs failback")
        assert site.status()["health"] == "degraded"
        assert "failover: site-b" in site.admin("admin", "events").stdout
    cfs("snapshot", "restore", "mine", b.mount / "dir")
    assert (b.mount / "dir/large").read_bytes() == LARGE
    (b.mount / "dir/small").write_text("changed at b")

    b.admin("failback")
    b.catch_up(a)
    assert (a.mount / "dir/large").read_bytes() == LARGE
    b.assert_keeps_files()
    assert [s["local"] for s in b.query("snapshot", "list")["schedules"]] == [True]
    assert "mine" not in [s["name"] for s in a.query("snapshot", "list")["snapshots"]]


def test_object_locks_hold_after_failover_and_failback(sites):
    a, b = sites
    key = json.loads((a.state / "admin/s3-key.json").read_text())
    s3 = client(key)
    s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
    locks = {
        "retained": {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": "2100-01-01"},
        "held": {"ObjectLockLegalHoldStatus": "ON"},
    }
    versions = [
        (name, body, s3.put_object(Bucket="vault", Key=name, Body=body, **lock)["VersionId"])
        for name, lock in locks.items()
        for body in (b"noncurrent", b"current")
    ]

    def assert_locked(site: Site) -> None:
        (site.mount / site.name).write_text("this site accepts writes")
        for name in locks:
            with pytest.raises(PermissionError):
                (site.mount / "vault" / name).write_text("encrypted")
            with pytest.raises(PermissionError):
                (site.mount / "vault" / name).unlink()
        site.up()
        s3 = client(json.loads((site.state / "admin/s3-key.json").read_text()))
        for name, body, version in versions:
            target = {"Bucket": "vault", "Key": name, "VersionId": version}
            with pytest.raises(ClientError, match="AccessDenied"):
                s3.delete_object(**target, BypassGovernanceRetention=True)
            assert s3.get_object(**target)["Body"].read() == body

    b.catch_up(a)
    b.admin("site", "pause")
    b.admin("failover", "site-b", "--accept-loss")
    assert_locked(b)
    a.until_problem("run cfs failback")
    b.admin("failback")
    assert_locked(a)


def test_a_narrowed_bucket_policy_outlasts_failover_and_failback(sites):
    a, b = sites

    def key_of(site: Site):
        return json.loads((site.state / "admin/s3-key.json").read_text())

    def publish(*names: str) -> None:
        resources = [f"arn:aws:s3:::site/{name}" for name in names]
        rule = {
            "Effect": "Allow",
            "Principal": "*",
            "Action": "s3:GetObject",
            "Resource": resources,
        }
        s3.put_bucket_policy(Bucket="site", Policy=json.dumps({"Statement": [rule]}))

    def public(site: Site) -> list[str]:
        url = key_of(site)["address"]
        return [name for name in names if http_request(f"{url}/site/{name}")[0] == 200]

    s3, names = client(key_of(a)), ("page", "draft")
    s3.create_bucket(Bucket="site")
    for name in names:
        s3.put_object(Bucket="site", Key=name, Body=b"x")
    publish(*names)
    b.catch_up(a)
    b.admin("site", "pause")
    publish("page")
    a.down()
    assert "cfs admin review --done" in b.admin("failover", "site-b", "--accept-loss").stdout
    assert "the policy of S3 bucket site" in b.admin("admin", "review").stdout
    b.up()
    until(lambda: not public(b), seconds=WAIT_S, what="the suspension of the policy")
    client(key_of(b)).put_object(Bucket="site", Key="later", Body=b"x")
    a.up()
    a.until_problem("run cfs failback")
    b.admin("failback")
    assert "nothing waits" in b.admin("admin", "review").stdout
    a.up()
    assert public(a) == ["page"]


def test_a_lost_primary_is_rebuilt_and_local_snapshots_outlast_its_keys(sites, tmp_path):
    """Follows the steps in docs/sites.md for rebuilding a permanently lost site."""
    a, b = sites
    destroy_files(a, b)
    a.down()
    b.admin("failover", "site-b", "--accept-loss")
    b.admin("site", "forget", "site-a", "--accept-loss")
    assert b.status()["health"] == "ok"
    b.admin("snapshot", "delete", "last-common-2")
    b.admin("key", "rotate", "--reseal")
    assert "were deleted" in b.admin("admin", "events").stdout
    cfs("down", "--state", b.state)  # so that nothing is read from a cache
    b.up()
    b.assert_keeps_files()

    rebuilt = Site(tmp_path / "rebuilt", "site-a")
    try:
        rebuilt.follow(b)
        rebuilt.admin("failover", "site-a")
        b.catch_up(rebuilt)
        assert (rebuilt.mount / "dir/small").read_text() == "encrypted"
        b.assert_keeps_files()
    finally:
        rebuilt.down()


def test_a_lost_secondary_is_rebuilt(sites, tmp_path):
    a, b = sites
    b.down()
    a.admin("site", "forget", "site-b")
    rebuilt = Site(tmp_path / "rebuilt", "site-b")
    try:
        rebuilt.follow(a)
        rebuilt.admin("failover", "site-b")
        a.catch_up(rebuilt)
        assert (rebuilt.mount / "dir/large").read_bytes() == LARGE
    finally:
        rebuilt.down()


def test_a_full_secondary_says_so_and_catches_up_once_data_is_deleted(sites, tmp_path):
    a, b = sites
    disk, rng = b.state / "storage1", random.Random(3)
    cfs("down", "--state", b.state)
    disk.rename(tmp_path / "disk")
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=60M,mode=700", "tmpfs", disk)
    try:
        run("cp", "-a", f"{tmp_path}/disk/.", disk)
        b.up()
        (a.mount / "old").write_bytes(rng.randbytes(36 * MIB))
        b.catch_up(a)
        b.admin("snapshot", "create", "mine")
        b.admin("site", "pause")
        (a.mount / "old").unlink()
        (a.mount / "new").write_bytes(new := rng.randbytes(28 * MIB))
        cfs("sync", a.mount)
        b.admin("site", "resume")
        for site in (a, b):
            site.until_problem("site-b is full")
        assert len((b.mount / "old").read_bytes()) == 36 * MIB
        b.admin("snapshot", "delete", "mine")
        b.admin("site", "resume")
        b.catch_up(a)
        assert (b.mount / "new").read_bytes() == new
        assert not [line for line in b.status()["problems"] if "site-" in line]
    finally:
        b.down()
        run("umount", "-l", disk)
