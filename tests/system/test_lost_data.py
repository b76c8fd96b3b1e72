"""Two tiered sites whose buckets lose objects: no good copy is dropped, and repair uses it."""

import json
import os
import time
from contextlib import ExitStack

import pytest

from tests.buckets.faulty import faulty_bucket
from tests.system.cluster import Cluster, cfs, until
from tests.system.nodes import remount
from tests.system.runbook import runbook

MIB = 1 << 20
SMALLEST = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--groups", 16)
WAIT_S = 120


def admin(cluster, *words, check=True):
    return cfs(*words, "--dir", cluster.state / "admin", check=check, timeout=300)


class Sites:
    """A primary `a` and a secondary `b`, which tier to different prefixes of one bucket."""

    def __init__(self, a, b, s3):
        self.a, self.b, self.s3 = a, b, s3

    def write(self, name, size=MIB, mode="wb"):
        data = os.urandom(size)
        with (self.a.mount / name).open(mode) as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        return data

    def catch_up(self):
        marker = f"marker-{time.monotonic_ns()}"
        self.write(marker, 0)
        until((self.b.mount / marker).exists, seconds=WAIT_S, what="the secondary catches up")

    def evict(self, site, name):
        """Move a file to a site's tier, and return the names of its new objects."""
        before = set(self.s3.objects)
        admin(site, "tier", "evict", f"/{name}")
        return set(self.s3.objects) - before

    def lose(self, site, name):
        """Destroy a site's copy of a file, and return the removed objects."""
        return {key: self.s3.objects.pop(key) for key in self.evict(site, name)}

    def write_lost(self, name, mode="wb"):
        """Write a file that the primary loses before it is replicated."""
        admin(self.b, "site", "pause")
        data = self.write(name, mode=mode)
        objects = self.lose(self.a, name)
        return data, objects

    def reported(self, text):
        for site in (self.a, self.b):
            until(
                lambda site=site: text in admin(site, "site", "status", check=False).stdout,
                seconds=WAIT_S,
                what=text,
            )


def read(site, name):
    remount(site)
    return (site.mount / name).read_bytes()


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    base = tmp_path_factory.mktemp("lost")
    a, b = (Cluster(base / name / "state", base / name / "mnt") for name in "ab")
    with faulty_bucket() as s3, ExitStack() as stack:
        for site in (a, b):
            stack.callback(site.down)
        a.up("--name", "site-a", "--shards", 2, *SMALLEST)
        invitation = json.loads(admin(a, "site", "invite", "site-b", "--json").stdout)
        (base / "invitation").write_text(invitation["invitation"])
        b.up("--name", "site-b", "--follow", base / "invitation", *SMALLEST)
        admin(b, "admin", "set", "site_period_s", 1)
        both = Sites(a, b, s3)
        both.catch_up()
        for name, site in (("a", a), ("b", b)):
            options = ("--high", "100%", "--recall-reads", 0, *s3.options(base))
            admin(site, "tier", "add", f"s3://bucket/{name}", *options)
        yield both


def test_the_secondary_keeps_its_copy_and_repairs_the_primary(sites):
    a, b = sites.a, sites.b
    data = sites.write("log")
    sites.catch_up()
    sites.evict(b, "log")
    sites.lose(a, "log")
    data += sites.write("log", 10, "ab")
    sites.catch_up()
    assert read(b, "log") == data
    with runbook("repair.md", a) as step:
        step("--dry-run", exit_code=1)
        step("repair")
    assert read(a, "log") == data


@pytest.mark.acceptance
def test_the_only_copy_survives_a_move_to_another_inode(sites):
    a, b = sites.a, sites.b
    data = sites.write("original")
    sites.catch_up()
    sites.evict(b, "original")
    sites.lose(a, "original")
    admin(b, "site", "pause")
    cfs("clone", a.mount / "original", a.mount / "moved")
    (a.mount / "original").unlink()
    admin(b, "site", "resume")
    sites.catch_up()
    assert read(b, "moved") == data
    admin(a, "admin", "repair")
    assert read(a, "moved") == data


@pytest.mark.acceptance
def test_tiered_data_is_not_sent_again_for_a_clone_or_a_snapshot(sites):
    a, b = sites.a, sites.b
    data = sites.write("cold", 3 * MIB)
    sites.catch_up()
    sites.evict(b, "cold")
    objects = sites.lose(a, "cold")  # so that any transfer would show as missing data
    admin(a, "snapshot", "create", "monday")
    cfs("clone", a.mount / "cold", a.mount / "copy")
    (a.mount / "cold").unlink()
    sites.catch_up()
    assert read(b, "copy") == (b.mount / ".snapshots/monday/cold").read_bytes() == data
    sites.s3.objects.update(objects)
    admin(a, "snapshot", "delete", "monday")


@pytest.mark.acceptance
def test_missing_data_is_remembered_reported_and_fetched_later(sites):
    a, b = sites.a, sites.b
    old = sites.write("report")
    sites.catch_up()
    data, objects = sites.write_lost("report.new")
    (a.mount / "report.new").rename(a.mount / "report")
    admin(b, "site", "resume")
    sites.catch_up()
    b.down()
    b.up()
    sites.reported("site-b lacks")
    assert "lacks" in str(b.status()["problems"])
    (kept,) = (b.mount / ".snapshots").glob("before-missing-data-*")
    assert (kept / "report").read_bytes() == old
    assert "cannot fail over" in admin(b, "failover", "site-b", check=False).stderr
    sites.s3.objects.update(objects)
    until(lambda: "lacks" not in str(b.status()["problems"]), seconds=WAIT_S, what="the retry")
    assert read(b, "report") == data
    until(lambda: not kept.exists(), seconds=WAIT_S, what="the snapshot is deleted")


@pytest.mark.acceptance
def test_lost_data_does_not_replace_readable_data(sites):
    old = sites.write("table")
    sites.catch_up()
    new, objects = sites.write_lost("table", "r+b")
    admin(sites.b, "site", "resume")
    sites.reported("keeps its recovery point")
    assert read(sites.b, "table") == old
    assert admin(sites.b, "failover", "site-b", check=False).returncode
    sites.s3.objects.update(objects)
    sites.catch_up()
    assert read(sites.b, "table") == new


@pytest.mark.acceptance
def test_a_backup_repairs_what_both_sites_lack(sites, tmp_path):
    a, b = sites.a, sites.b
    admin(b, "site", "pause")
    data = sites.write("thesis.pdf", 2 * MIB)
    admin(a, "backup", "create", tmp_path / "backups")
    sites.lose(a, "thesis.pdf")
    data += sites.write("thesis.pdf", 10, "ab")
    admin(a, "admin", "scrub", "--deep", check=False)
    admin(b, "site", "resume")
    sites.reported("site-b lacks")
    assert "remain lost" in admin(a, "admin", "repair", check=False).stderr
    admin(a, "admin", "repair", "--from-backup", tmp_path / "backups")
    assert read(a, "thesis.pdf") == data
    assert "faults are open" not in str(a.status()["problems"])
    sites.catch_up()
    assert read(b, "thesis.pdf") == data
