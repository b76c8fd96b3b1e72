"""Runs beside recent releases at their feature levels, then uses the new level on its data."""

import json
import random

import pytest

from cfs.cli.commands.up import free_port
from cfs.core import levels
from cfs.core.releases import is_older
from tests.system.cluster import ALL_CASES, until
from tests.system.console import Api, sign_in_link
from tests.system.redundancy import Load
from tests.system.test_site_resume import SMALLEST, catch_up, write
from tests.system.test_snapshots import admin
from tests.unit.seeds import rotating
from tests.upgrade.contents import differences, fill, pictures
from tests.upgrade.fleet import Fleet
from tests.upgrade.software import PREVIOUS, RELEASED
from tests.upgrade.test_upgrade import assert_whole, await_conversion, holding

FIRST, REST = ("meta1", "storage1", "mnt"), ("meta2", "meta3", "storage2", "storage3", "mnt2")
NEW_COMMANDS = {
    ("admin", "sessions"): 9,
    ("s3", "target", "add", "unused", "http://127.0.0.1:9/"): 10,
    ("s3", "key", "revoke-temporary"): 10,
    ("admin", "set", "silent_session_s", "1d"): 9,
    ("admin", "set", "copies_min", "1"): 12,
}
"""Commands of recent releases, and the feature level that each one needs."""
GROWTH = (
    ("admin", "findings", "--accept-loss"),
    ("node", "maintenance", "storage1", "--for", "1s", "--detach"),
    ("class", "create", "copies", "--disks", "any", "--profile", "1+1"),
    ("admin", "groups", "set", 64),
    ("admin", "shards", "set", 4),
    ("admin", "set", "repair_rate", "auto"),
    ("gateway", "domains", "example.com"),
    ("node", "processes", "meta1", 1),
)


def upgrade_status(cluster):
    return json.loads(cluster.cfs("admin", "upgrade", "status", "--json", *admin(cluster)).stdout)


def finish(cluster):
    until(lambda: not upgrade_status(cluster)["mounts"], seconds=60, what="no older client")
    # The session of a mount that an early release has left behind expires after a minute.
    until(lambda: not upgrade_status(cluster)["silent"], seconds=120, what="no unknown client")
    cluster.cfs("admin", "upgrade", "finish", *admin(cluster))
    assert upgrade_status(cluster)["level"] == levels.newest()


def replace_under_load(fleet, software, names, label):
    """Switch members one by one while both mounts write, and read each one's data on the other."""
    mounts = list(fleet.mounts.values())
    loads = [Load(mount / f"{label} {mount.name}", seed=4, pause_s=0.3) for mount in mounts]
    for load in loads:
        load.start()
    for name in names:
        fleet.replace(software, name)
    for load, other in zip(loads, reversed(mounts), strict=True):
        load.end()
        load.root = other / load.root.name
        load.verify()


def assert_an_older_gateway_blocks_the_finish(cluster, previous):
    directory = cluster.join("gateway1", directory=cluster.state / "gateway1", role="gateway")
    (directory / "log").mkdir(exist_ok=True)
    gateway = previous.start(directory, "--s3", f"127.0.0.1:{free_port()}")
    try:
        until(lambda: upgrade_status(cluster)["mounts"] == ["gateway1"], seconds=60, what="listed")
        refused = cluster.cfs("admin", "upgrade", "finish", *admin(cluster), check=False)
        assert "older software: gateway1" in refused.stderr
    finally:
        gateway.terminate()
        gateway.wait(60)


@pytest.mark.parametrize("level", [RELEASED], indirect=True)
def test_a_new_feature_level_has_a_new_version(previous, new):
    """Canary upgrades and package managers see an upgrade only in a higher version."""
    assert sorted(PREVIOUS) == list(range(2, levels.newest()))
    assert is_older(previous.version, new.version), "raise the version in pyproject.toml"


def test_a_rolling_upgrade_and_growth_keep_everything(clusters, level, previous, new, tmp_path):
    cluster = clusters("a", previous, "--groups", 32, "--shards", 3)
    cluster.cfs("admin", "upgrade", "finish", *admin(cluster))
    assert upgrade_status(cluster)["level"] == level
    mounts = [cluster.mount, cluster.second_mount(tmp_path / "a/mnt2")]
    fleet = Fleet(cluster, mounts, None)
    fill(cluster, *mounts)
    was = pictures(cluster, cluster.mount)
    rollback = [(previous, REST), (previous, FIRST), (new, REST), (new, FIRST)] * ALL_CASES
    with holding(cluster.mount / "held"):
        for number, (software, names) in enumerate([(new, FIRST), (new, REST), *rollback]):
            replace_under_load(fleet, software, names, number)
            assert not differences(was, pictures(cluster, cluster.mount))  # with the older command
            assert_whole(cluster)

    cluster.cfs = new.cfs
    link = sign_in_link(cluster, "ann", "viewer")  # the console is still the older one
    assert Api(link["url"], link["link"].partition("#token=")[2]).post("/session")["secret"]
    new_commands = [[word.format(scratch=tmp_path) for word in words] for words in NEW_COMMANDS]
    for command, needed in zip(new_commands, NEW_COMMANDS.values(), strict=True):
        if needed > level:
            assert f"level {needed}" in new.cfs(*command, *admin(cluster), check=False).stderr
    assert_an_older_gateway_blocks_the_finish(cluster, previous)

    finish(cluster)
    for command in (*new_commands, *GROWTH):
        until(
            lambda words=command: not new.cfs(*words, *admin(cluster), check=False).returncode,
            seconds=120,
            what=f"{command} succeeds",
        )
    await_conversion(cluster)
    was["settings"]["silent_session_s"] = "86400"  # one of the new commands
    assert not differences(was, pictures(cluster, mounts[1]))
    assert_whole(cluster)
    assert "upgrade" in previous.cfs("status", *admin(cluster), check=False).stderr


@pytest.mark.acceptance
@pytest.mark.parametrize("level", [*rotating(*range(4, RELEASED)), RELEASED], indirect=True)
def test_sites_and_backups_work_across_the_levels(clusters, level, previous, new, tmp_path):
    """Releases below level 4 have no full backups."""
    a = clusters("a", previous, "--name", "a", "--newest-level", "--shards", 1, *SMALLEST)
    data = random.Random(1).randbytes(3 << 20)
    (a.mount / "data").write_bytes(data)
    a.cfs("trash", "keep", "7d", *admin(a))
    write(a, "deleted")
    a.cfs("backup", "create", tmp_path / "backup", *admin(a))
    invitation = json.loads(a.cfs("site", "invite", "b", "--json", *admin(a)).stdout)
    (tmp_path / "invitation").write_text(invitation["invitation"])
    b = clusters("b", new, "--name", "b", "--follow", tmp_path / "invitation", *SMALLEST)
    b.cfs("admin", "set", "site_period_s", 1, *admin(b))
    catch_up(a, b)
    assert upgrade_status(b)["level"] == level

    Fleet(a, [a.mount], None).replace(new, "meta1", "storage1", "mnt")
    a.cfs = new.cfs
    finish(b)
    (a.mount / "deleted").unlink()
    write(a, "between the levels")
    catch_up(a, b)
    finish(a)
    a.cfs("backup", "create", tmp_path / "backup", *admin(a))
    a.cfs("backup", "restore", tmp_path / "backup", "--path", "/data", "--to", "/copy", *admin(a))
    b.cfs("failover", "b", *admin(b))
    b.cfs("undelete", b.mount / "deleted")
    catch_up(b, a)
    assert (a.mount / "deleted").read_text() == "deleted"
    assert (b.mount / "copy").read_bytes() == data
