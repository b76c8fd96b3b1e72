"""Volumes at two sites and in backups, and their keys from rotation to destruction."""

import json
import shutil
import signal

import pytest

from tests.system.cluster import Cluster, cfs, run, until
from tests.system.nodes import stop

pytestmark = pytest.mark.acceptance

SMALL = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2, "--groups", 16)
DATA = {"small": b"some words", "dir/large": bytes(range(251)) * 4000}


def admin(cluster, *words, **options):
    return cfs(*words, "--dir", cluster.state / "admin", **options)


def refused(cluster, *words):
    done = admin(cluster, *words, check=False)
    assert done.returncode, done.stdout
    assert "Traceback" not in done.stderr
    return done.stderr


def listed(cluster):
    return {
        row["name"]: row for row in json.loads(admin(cluster, "volume", "list", "--json").stdout)
    }


def tenant(cluster, volume, name):
    return cluster.second_mount(cluster.mount.parent / name, options=["--volume", volume])


def fill(mount):
    (mount / "dir").mkdir()
    for name, data in DATA.items():
        (mount / name).write_bytes(data)
    cfs("sync", mount)


def contents(mount, names=DATA):
    try:
        return {name: (mount / name).read_bytes() for name in names}
    except OSError as error:
        return error


def is_clean(cluster):
    for check in (("fsck",), ("scrub", "--deep")):
        admin(cluster, "admin", *check)
    return not [problem for problem in cluster.status()["problems"] if "finding" in problem]


@pytest.fixture
def clusters(tmp_path):
    """A function that starts a small cluster, which is stopped after the test."""
    started = []

    def start(name, *options):
        cluster = Cluster(tmp_path / name / "state", tmp_path / name / "mnt")
        started.append(cluster)
        cluster.up("--name", name, *SMALL, *options)
        return cluster

    yield start
    for cluster in reversed(started):
        cluster.down()


def test_a_volume_is_resealed_removed_and_restored(clusters, tmp_path):
    a, backups = clusters("alone"), tmp_path / "backups"
    admin(a, "volume", "create", "red", "--quota", "20M", "--operations", "5000")
    red, number = tenant(a, "red", "laptop"), listed(a)["red"]["number"]
    fill(red)
    run("chattr", "+i", red / "small")
    admin(a, "snapshot", "create", "all")
    assert "retired_keys 1" in admin(a, "key", "rotate", "--volume", "red", "--reseal").stdout
    admin(a, "backup", "create", backups)

    assert "--yes" in refused(a, "volume", "remove", "red")
    admin(a, "volume", "remove", "red", "--yes")
    assert not listed(a)
    assert is_clean(a)
    admin(a, "backup", "create", backups)
    assert "has no" in refused(a, "backup", "restore", backups, "--path", "/.volumes/red")

    admin(a, "backup", "restore", backups, "--path", "/.volumes/red", "--backup", 1)
    row = listed(a)["red"]
    assert (row["bytes_max"], row["operations_per_s"], row["clients"]) == (20 << 20, 5000, 0)
    assert row["number"] > number
    assert contents(tenant(a, "red", "desktop")) == DATA
    lost = json.loads(admin(a, "node", "lost", "desktop", "--json").stdout)
    assert lost["done"][-1] == "key 2 of the volume red encrypts all new data"
    assert len(lost["remains"]) == 1


def test_a_whole_restore_brings_back_volumes_and_a_path_changes_its_volume(clusters, tmp_path):
    a, backups = clusters("first"), tmp_path / "backups"
    for name in ("red", "blue", "gone"):
        admin(a, "volume", "create", name, "--inodes", 100)
    everything = a.second_mount(tmp_path / "all", options=["--all-volumes"]) / ".volumes"
    for name in ("red", "gone"):
        fill(everything / name)
    gone, secrets = tenant(a, "gone", "gone"), [f"secret{number}" for number in range(90)]
    for name in secrets:
        (gone / name).write_text(name)
    cfs("sync", gone)
    admin(a, "quota", "set", everything / "gone/dir", "--bytes", "10M")
    admin(a, "trash", "keep", "1d")
    admin(a, "snapshot", "create", "before")
    admin(a, "snapshot", "create", "own", "--volume", "gone")
    saved = everything.parent / ".snapshots/before/.volumes"
    unread = [saved / "gone" / name for name in secrets]  # no cache can hold these
    assert unread.pop().read_text()
    admin(a, "volume", "remove", "gone", "--yes")
    until(lambda: _fails(unread.pop().read_text), seconds=8, what="the mount drops the key")
    until(lambda: _fails((gone / "new").mkdir), seconds=60, what="the tenant is revoked")
    assert contents(saved / "red") == DATA
    for listing in ("quota", "snapshot"):
        assert "gone" not in admin(a, listing, "list").stdout
    assert "other volumes: 2" in admin(a, "key", "rotate").stdout
    admin(a, "key", "replace-master")
    admin(a, "backup", "create", backups)
    admin(a, "backup", "verify", backups)
    assert "large" in admin(a, "backup", "list", backups, "--path", "/.volumes/red/dir").stdout
    admin(a, "backup", "extract", backups, tmp_path / "out", "--path", "/.volumes/red")
    assert contents(tmp_path / "out") == DATA
    restore = ("backup", "restore", backups, "--path")
    assert "exists" in refused(a, *restore, "/.volumes/red")
    admin(a, *restore, "/", "--to", "/copy")
    assert not (a.mount / "copy/.volumes").exists()
    admin(a, *restore, "/.volumes/red", "--to", "/.volumes/blue/from-red")
    assert contents(tenant(a, "blue", "blue") / "from-red") == DATA
    assert is_clean(a)

    key = shutil.copy(a.state / "meta1/master.key", tmp_path)
    a.down()
    b = clusters("second")
    cfs("umount", b.mount)
    admin(b, "backup", "restore", backups, "--master-key", key)
    assert {name: row["inodes_max"] for name, row in listed(b).items()} == {"red": 100, "blue": 100}
    assert contents(tenant(b, "red", "again")) == DATA
    admin(b, "volume", "create", "new")
    assert listed(b)["new"]["number"] == 4
    assert is_clean(b)


def test_restored_metadata_gives_no_number_or_key_version_again(clusters, tmp_path):
    a, backups = clusters("rolled-back"), tmp_path / "backups"
    admin(a, "volume", "create", "red", "--quota", "20M")
    red = tenant(a, "red", "laptop")
    fill(red)
    admin(a, "admin", "backup", backups, "--with-key", a.state / "meta1")
    drill = admin(a, "admin", "drill", "restore", backups, "--json").stdout
    assert json.loads(drill.splitlines()[-1])["verified"]
    assert json.loads(admin(a, "admin", "preflight", "--json", check=False).stdout)["checks"]
    assert "key 2 " in admin(a, "key", "rotate", "--volume", "red").stdout
    admin(a, "volume", "create", "blue")
    forgotten = listed(a)["blue"]["number"]
    a.join("late", options=["--volume", "blue"])

    for mount in (red, a.mount):
        cfs("umount", mount)
    stop(a, "meta1")
    shutil.rmtree(a.state / "meta1")
    cfs("admin", "restore", backups, "--dir", a.state / "meta1", "--log-file", "log/node.log")
    a.up()
    assert {name: row["bytes_max"] for name, row in listed(a).items()} == {"red": 20 << 20}
    admin(a, "volume", "create", "blue")
    assert listed(a)["blue"]["number"] > forgotten
    assert "key 2 " not in admin(a, "key", "rotate", "--volume", "red").stdout
    assert "was removed" in cfs("mount", "--dir", a.join("late"), red, check=False).stderr
    assert contents(tenant(a, "red", "laptop")) == DATA
    assert is_clean(a)


def test_tenants_follow_a_failover_and_a_failback(clusters, tmp_path):
    a = clusters("site-a")
    for name in ("red", "gone"):
        admin(a, "volume", "create", name, "--quota", "20M")
    red_a = tenant(a, "red", "red")
    fill(red_a)
    invitation = tmp_path / "invitation"
    invited = json.loads(admin(a, "site", "invite", "site-b", "--json").stdout)
    invitation.write_text(invited["invitation"])
    b = clusters("site-b", "--follow", invitation)
    admin(b, "admin", "set", "site_period_s", 1)
    until(lambda: len(listed(b)) == 2, seconds=90, what="the volumes are replicated")
    red_b = tenant(b, "red", "red")
    until(lambda: contents(red_b) == DATA, seconds=60, what=lambda: contents(red_b))
    with pytest.raises(OSError, match="Read-only"):
        (red_b / "new").write_text("no")
    admin(b, "node", "token", "--volume", "gone")
    admin(a, "volume", "remove", "gone", "--yes")
    until(lambda: "gone" not in listed(b), seconds=60, what="the removal is replicated")
    assert "no unused" in admin(b, "node", "tokens").stdout

    b.kill("meta1", signal.SIGSTOP)
    admin(a, "key", "rotate")
    admin(a, "volume", "create", "late", "--quota", "30M")
    late = tenant(a, "late", "late")
    fill(late)
    (red_a / "small").write_text("at a")
    (red_a / "dir/merged").write_text("only at a")
    cfs("sync", red_a)
    cfs("umount", late)
    a.kill("meta1", signal.SIGSTOP)
    b.kill("meta1", signal.SIGCONT)
    admin(b, "failover", "site-b", "--accept-loss")
    until(lambda: _writes(red_b / "small", "at b"), seconds=60, what="site-b accepts writes")
    cfs("sync", red_b)
    assert "cfs failback" in refused(b, "volume", "create", "rival")
    a.kill("meta1", signal.SIGCONT)
    until(lambda: "unmerged" in admin(a, "site", "status").stdout, seconds=90, what="site-a yields")
    assert "/.volumes/red/dir/merged" in admin(b, "failback", "--dry-run").stdout
    admin(b, "failback", timeout=300)

    wanted = {"small": b"at b", "dir/merged": b"only at a"}
    until(lambda: contents(red_a, wanted) == wanted, seconds=60, what="the changes are merged")
    (conflict,) = json.loads(admin(a, "site", "conflicts", "--json").stdout)
    assert conflict["path"] == "/.volumes/red/small"
    assert (red_a / conflict["beside"].removeprefix("/.volumes/red/")).read_text() == "at a"
    assert not any(a.mount.iterdir())
    cfs("mount", "--dir", a.join("late"), late)
    assert contents(late) == DATA
    assert listed(a)["late"]["bytes_max"] == 30 << 20
    admin(a, "site", "apply", "/.volumes/red/small")
    assert (red_a / "small").read_text() == "at a"
    assert is_clean(a)


def _fails(action):
    try:
        action()
    except OSError:
        return True
    return False


def _writes(path, text):
    try:
        return path.write_text(text)
    except OSError:
        return 0
