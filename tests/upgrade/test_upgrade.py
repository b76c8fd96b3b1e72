"""Tests upgrading a cluster from the oldest supported release, rolling back, and finalizing.

One cluster, filled by the old software, goes through all tests in this order. They check that
stored data is identical after each transition, as old and new commands report it; that programs
with open files and locks notice nothing; that fsck and scrub find nothing; and that outdated
software gets a clear error.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys

import pytest

from cfs.core import levels
from tests.system.cluster import FULL, LENIENT, full, until
from tests.system.nodes import stop
from tests.system.redundancy import Load
from tests.system.test_fsck import fsck
from tests.system.test_remount import HOLDER
from tests.system.test_scrub import findings, scrub
from tests.system.test_snapshots import admin
from tests.upgrade.contents import NAMELESS, differences, missing_kinds, pictures

pytestmark = pytest.mark.rotation

METAS = (("meta1",), ("meta2",), ("meta3",))
STORAGES = (("storage1",), ("storage2",), ("storage3",), ("storage4",))
MOUNTS = (("mnt",), ("mnt2",), ("reader",))
ORDERS = {
    "metadata first": METAS + STORAGES + MOUNTS,
    "storage first": STORAGES + METAS + MOUNTS,
    "mounts first": MOUNTS + STORAGES[::-1] + METAS[::-1],
    "halfway": (("meta1", "storage1"), ("mnt",)),
}


@pytest.fixture
def holder(fleet, request):
    with holding(fleet.cluster.mount / f"held by {request.node.name}"):
        yield


@contextlib.contextmanager
def holding(directory):
    """Let a process hold locks, open files and a partly read directory, and then verify them."""
    directory.mkdir()
    held = subprocess.Popen(
        [sys.executable, "-c", HOLDER, directory, str(full(3000, 100)), "0.2"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert held.stdout.readline() == "ready\n"
        yield
        output, _ = held.communicate("go on\n", timeout=60)
        assert (held.returncode, output) == (0, "done\n")
    finally:
        held.kill()


@pytest.mark.parametrize("order", ORDERS if FULL else ["halfway"])
@pytest.mark.usefixtures("holder", "backups")
def test_upgrade_and_rollback_under_load(fleet, was, order, old, new):
    cluster = fleet.cluster
    one, other, *_ = fleet.mounts.values()
    until(
        lambda: not missing_kinds(cluster.state / "meta1"),
        seconds=20 * LENIENT,
        what=lambda: f"the old software stored nothing of {missing_kinds(cluster.state / 'meta1')}",
    )
    for software, elsewhere in ((new, other), (old, one)):
        loads = [
            Load(m / f"{order}, {software.version}, {m.name}", seed=4, pause_s=0.3)
            for m in (one, other)
        ]
        for load in loads:
            load.start()
        for names in ORDERS[order]:
            fleet.replace(software, *names)
            assert names_versions(json.loads(new.cfs("status", "--json", *admin(cluster)).stdout))
        until(lambda: all(cluster.leads().values()), seconds=20 * LENIENT, what="all lead")
        for load in loads:
            load.end()
            load.root = elsewhere / load.root.name
            load.verify()
        cluster.cfs = software.cfs
        assert not differences(was, pictures(cluster, elsewhere))
        assert_whole(cluster)
        assert os.pread(fleet.nameless.fileno(), 1 << 20, 0) == NAMELESS


def names_versions(status):
    """Return whether the status reports mixed versions exactly when there are some."""
    running = {node["heartbeat"]["version"] for node in status["nodes"] if node["heartbeat"]}
    return any("run version" in message for message in status["problems"]) == (len(running) > 1)


def await_conversion(cluster):
    """Wait until the running storage nodes have replaced every index in LMDB."""
    indexes = [file.parent / "index" for file in cluster.state.glob("storage*/**/*.volume")]
    assert indexes
    until(
        lambda: all(
            (i / "fragments.db").exists() and not (i / "data.mdb").exists() for i in indexes
        ),
        seconds=120,
        what="the disks are converted",
    )


def assert_whole(cluster):
    """Assert that fsck and scrub, which also compares replicas, find no problems."""
    scrub(cluster)
    assert fsck(cluster)[0]["findings"] == 0
    assert findings(cluster, "--all") == []


def test_a_backup_by_the_old_software_can_be_restored(fleet, was, backups, old, new):
    """Tests recovery from losing all metadata nodes while other members run the old release.

    These members are the storage nodes and a mount. Such nodes cannot send their map.
    """
    cluster = fleet.cluster
    fleet.nameless.close()
    for mount in fleet.mounts.values():
        cluster.cfs("umount", mount)
    metas = cluster.nodes("meta")
    stop(cluster, *metas)
    key = shutil.copy(cluster.state / "meta1" / "master.key", backups)
    for name in metas:
        shutil.rmtree(cluster.state / name)
    directory = cluster.state / "meta1"
    args = ("admin", "restore", "--dir", directory, "--log-file", "log/node.log")
    if FULL:
        new.cfs(*args, backups / "without", "--master-key", key)
        shutil.rmtree(directory)
    new.cfs(*args, backups / "with", "--map-from", cluster.state / "storage1")
    cluster.cfs = new.cfs
    cluster.up("--meta", len(metas))
    for mount in list(fleet.mounts.values())[1:]:
        old.cfs("mount", "--dir", cluster.state / f"client-{mount.name}", mount)
    assert not differences(was, pictures(cluster, cluster.mount))


def test_old_software_is_refused_once_the_upgrade_is_finished(fleet, was, old, new, tmp_path):
    cluster = fleet.cluster
    cluster.cfs = new.cfs
    *storages, last = cluster.nodes("storage")
    finish = ("admin", "upgrade", "finish", *admin(cluster))
    late, empty = cluster.join("late"), tmp_path / "empty"
    empty.mkdir()
    fleet.replace(new, *storages)
    assert f"{last}: older software" in new.cfs(*finish, check=False).stderr
    fleet.replace(new, last)
    assert "older software: mnt2" in new.cfs(*finish, check=False).stderr
    if not FULL:
        fleet.replace(new, "mnt2")
        status_args = ("admin", "upgrade", "status", *admin(cluster))
        until(lambda: "mnt2" not in new.cfs(*status_args).stdout, seconds=60, what="mnt2 seen")
    new.cfs(*finish, *["--shut-out"] * FULL)
    assert (
        f"at level {levels.newest()}"
        in new.cfs("admin", "upgrade", "status", *admin(cluster)).stdout
    )

    await_conversion(cluster)
    new.cfs("admin", "backup", tmp_path / "backup", *admin(cluster))
    token = new.cfs("node", "token", "--role", "client", *admin(cluster)).stdout.strip()
    for args, message in (
        (("status", *admin(cluster)), "unknown version: upgrade"),
        (("serve", "meta", "--dir", cluster.state / "meta1"), "unknown version: upgrade"),
        (("serve", "storage", "--dir", cluster.state / "storage1"), "unknown version: upgrade"),
        (
            ("node", "join", "--token", token, "--dir", tmp_path / "n", "--name", "n"),
            "created with --level 1",
        ),
        (("admin", "restore", tmp_path / "backup", "--dir", tmp_path / "r"), "use a newer cfs"),
        *([(("mount", "--dir", late, empty), "upgrade the older one")] * FULL),
    ):
        done = old.cfs(*args, check=False)
        assert done.returncode
        assert message in done.stderr
    if FULL:
        with pytest.raises(TimeoutError):
            (fleet.mounts["mnt2"] / "tree" / "small").read_bytes()
        for name in ("mnt2", "reader"):
            fleet.replace(new, name)
    assert not differences(was, pictures(cluster, fleet.mounts["mnt2"]))
    assert_whole(cluster)
