"""Two real sites: replication continues after restarts, and misses nothing after a restore."""

import json
import shutil
import time

import pytest

from cfs.fs.recovery.format import manifest_checksum
from tests.system.cluster import Cluster, cfs, until
from tests.system.test_shards import directory_in, grow, shards
from tests.system.test_sites import logged, until_same, until_seen

pytestmark = pytest.mark.acceptance
SMALLEST = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--groups", 16)
FILES = 300


def admin(cluster, *words):
    return cfs(*words, "--dir", cluster.state / "admin").stdout


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    base = tmp_path_factory.mktemp("resume")
    a, b = (Cluster(base / name / "state", base / name / "mnt") for name in "ab")
    try:
        a.up("--name", "a", "--shards", 1, *SMALLEST)
        for number in range(FILES):
            (a.mount / str(number)).touch()
        cfs("sync", a.mount)
        invitation = base / "invitation"
        invitation.write_text(json.loads(admin(a, "site", "invite", "b", "--json"))["invitation"])
        b.up("--name", "b", "--follow", invitation, *SMALLEST)
        for cluster in (a, b):
            admin(cluster, "admin", "set", "site_period_s", 1)
        catch_up(a, b)
        yield a, b
    finally:
        b.down()
        a.down()


def write(cluster, name):
    (cluster.mount / name).write_text(name)
    cfs("sync", cluster.mount)


def catch_up(primary, secondary):
    until_seen(secondary, time.time_ns() // 1_000_000)
    until_same(primary, secondary)


def received(cluster):
    return sum(entry["records"] for entry in logged(cluster, "moment_shown"))


def restore(cluster, backup):
    cluster.down()
    meta = cluster.state / "meta1"
    shutil.rmtree(meta)
    cfs("admin", "restore", backup, "--dir", meta, "--log-file", "log/node.log")
    cluster.up()


def back_up(cluster, backup):
    admin(cluster, "admin", "backup", backup, "--with-key", cluster.state / "meta1")
    return max((backup / "manifests").iterdir())


def test_only_changes_are_sent_after_both_sites_were_killed(sites, tmp_path):
    a, b = sites
    assert received(b) > 2 * FILES
    for name, primary, secondary in (("b", a, b), ("a", b, a)):
        before = received(secondary)
        secondary.down()
        write(primary, f"flushed-{name}")
        (primary.mount / str(ord(name))).unlink()
        back_up(primary, tmp_path / name)  # this flushes, so the last mark is not replayed
        write(primary, f"logged-{name}")
        primary.down()
        primary.up()
        secondary.up()
        catch_up(primary, secondary)
        assert 0 < received(secondary) - before < FILES / 3
        admin(secondary, "failover", name)
        catch_up(secondary, primary)


def test_a_restored_secondary_gets_what_its_shards_lack(sites, tmp_path):
    """A backup reads the groups one by one, so a shard can be older than the root group."""
    a, b = sites
    older = json.loads(back_up(b, tmp_path).read_text())
    write(a, "between the groups")
    catch_up(a, b)
    admin(a, "site", "pause")
    path = back_up(b, tmp_path)
    manifest = json.loads(path.read_text())
    manifest["groups"]["1"] = older["groups"]["1"]
    del manifest["check"]
    path.write_text(json.dumps(manifest | {"check": manifest_checksum(manifest)}))
    restore(b, tmp_path)
    assert not (b.mount / "between the groups").exists()
    admin(a, "site", "resume")
    catch_up(a, b)


def test_the_secondary_follows_a_restored_primary_once_it_is_released(sites, tmp_path):
    a, b = sites
    back_up(a, tmp_path)
    write(a, "lost")
    until((b.mount / "lost").exists, seconds=90, what="the file is replicated")
    restore(a, tmp_path)
    write(a, "new")
    until(lambda: "cfs admin release" in str(b.status()["problems"]), seconds=90, what="b waits")
    assert (b.mount / "lost").exists()
    admin(a, "admin", "release")
    catch_up(a, b)
    assert not (b.mount / "lost").exists()


def test_a_failback_does_not_merge_the_rollback_of_a_restored_primary(sites, tmp_path):
    a, b = sites
    back_up(b, tmp_path / "b")
    restore(b, tmp_path / "b")
    back_up(a, tmp_path / "a")
    write(a, "newer")
    catch_up(a, b)
    restore(a, tmp_path / "a")
    admin(b, "failover", "b", "--accept-loss")
    failback = ("failback", "--dir", b.state / "admin")
    assert "cfs admin release" in cfs(*failback, check=False).stderr
    admin(b, "admin", "release")
    assert "--no-merge" in cfs(*failback, check=False).stderr
    assert "cfs admin review" in cfs(*failback, "--no-merge", check=False).stderr
    admin(b, "admin", "review", "--done")
    admin(b, "failback", "--no-merge")
    admin(a, "admin", "release")
    catch_up(a, b)
    assert (a.mount / "newer").read_text() == "newer"


@pytest.mark.parametrize("restored", ["primary", "secondary"])
def test_a_site_that_is_restored_with_fewer_shards_catches_up(sites, tmp_path, restored):
    a, b = sites
    site, added = a if restored == "primary" else b, len(shards(a))
    back_up(site, tmp_path)
    grow(a, added + 1)
    (late := directory_in(added, a.mount) / "late").write_bytes(b"late" * 50_000)
    write(a, restored)
    catch_up(a, b)
    restore(site, tmp_path)
    admin(site, "admin", "release")
    catch_up(a, b)
    assert late.exists() == (site is b)
    for cluster in sites:
        assert len(shards(cluster)) == added + 1
        admin(cluster, "admin", "fsck")
