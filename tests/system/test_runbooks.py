"""The manual's runbooks work on real clusters, and print what the pages show.

Each test causes the failure, runs the page's commands in order and checks the files afterwards.
`cfs up` and signals stand in for `systemctl`.
"""

import random
import re
import shutil
import textwrap
from contextlib import ExitStack

import pytest

from cfs.cli.commands.up import free_port
from cfs.fs.node import processes
from tests.system.cluster import cfs, until
from tests.system.conftest import running
from tests.system.runbook import DOCS, paths_of, runbook
from tests.system.test_metrics import metric_value
from tests.system.test_secondary import TINY, Site

pytestmark = pytest.mark.acceptance

GROUPS = 8
OPTIONS = ("--shards", 1)
WAIT_S = 180
FILES = {"figures.pdf": random.Random(1).randbytes(2 << 20), "thesis.tex": b"Chapter one\n"}
THESIS = "home/ann/thesis"


def write_thesis(cluster):
    (cluster.mount / THESIS).mkdir(parents=True)
    for name, data in FILES.items():
        (cluster.mount / THESIS / name).write_bytes(data)
    cfs("sync", cluster.mount)


def assert_intact(mount):
    assert {path.name: path.read_bytes() for path in (mount / THESIS).iterdir()} == FILES


def stop(cluster, *names):
    for name in names:
        cluster.kill(name)
    until(
        lambda: not any(processes.running(cluster.state / name) for name in names),
        seconds=WAIT_S,
        what=f"{names} exit",
    )


def wait_for_problem(cluster, text):
    until(lambda: text in str(cluster.status()["problems"]), seconds=WAIT_S, what=text)


@pytest.fixture(scope="module")
def office(cluster):
    """A test cluster that holds the example files used in the manual's runbooks."""
    write_thesis(cluster)
    cluster.settle(seconds=WAIT_S)
    return cluster


def test_status_settings_and_backup(office):
    for page, command in (
        ("operate.md", "status"),
        ("settings.md", "set"),
        ("backup-metadata.md", "backup"),
    ):
        with runbook(page, office) as step:
            step(command)


def test_back_up_and_restore(tmp_path):
    options = ("--meta", 1, "--storage", 1, "--profile", "1+0", *OPTIONS)
    with running(tmp_path / "old", *options) as old, running(tmp_path / "new", *options) as new:
        write_thesis(old)
        shutil.copy(old.state / "meta1" / "master.key", paths_of(old)["/media/usb/master.key"])
        with runbook("backup.md", old) as step:
            for command in ("create", "verify", "schedule", "status", "prune"):
                step(command)
        for path in ("/mnt/elsewhere/cfs", "/media/usb/master.key"):
            paths_of(new)[path].symlink_to(paths_of(old)[path])
        cfs("umount", new.mount)
        with runbook("backup-restore.md", old) as step:
            step("list")
            step("--path")
            step("--master-key", at=new)
            step("extract")
        new.up()
        assert_intact(new.mount)


def test_replace_a_disk(office):
    def fragments():
        (node,) = (node for node in office.status()["nodes"] if node["name"] == "storage1")
        store = (node["heartbeat"] or {}).get("store")
        return store["fragments"] if store else 0

    disk = paths_of(office)["/srv/cfs"]
    stop(office, "storage1")
    shutil.rmtree(disk)
    disk.mkdir()
    wait_for_problem(office, "is down")
    with runbook("replace-disk.md", office, section="Replace a failed disk") as step:
        step("replace-disk")
        office.up()
        office.settle(seconds=WAIT_S)
        until(fragments, seconds=WAIT_S, what="fragments on the new disk")
        office.settle(seconds=WAIT_S)
        step("status")
        step("scrub")
    assert_intact(office.mount)


def test_restore_a_deleted_tree(office):
    with runbook("restore-files.md", office) as step:
        step("trash keep")
        step("snapshot create")
        for commands in ("trash list", "undelete"), ("snapshot list", "diff", "restore"):
            shutil.rmtree(office.mount / THESIS)
            cfs("sync", office.mount)
            for command in commands:
                step(command)
            assert_intact(office.mount)


def test_set_a_quota(office):
    with runbook("quotas.md", office) as step:
        step("quota set")
        step("quota list")


def test_rotate_keys(office, tmp_path):
    master = office.state / "meta1/master.key"
    old_key = master.read_bytes()
    with runbook("rotate-keys.md", office) as step:
        step("key rotate")
        step("--reseal")
        step("replace-master")
    assert master.read_bytes() != old_key
    with office.mounted(tmp_path / "fresh") as fresh:
        assert_intact(fresh)


def test_set_up_monitoring(tmp_path):
    page = (DOCS / "metrics.md").read_text()
    section = textwrap.dedent(re.search(r" +\[metrics\]\n.*\n", page)[0])
    query = re.search(r"the query `(.*)` returns 1", page)[1]
    with running(tmp_path, *OPTIONS, *TINY) as cluster:
        addresses = {}
        for name in "meta1", "client":
            addresses[name] = f"127.0.0.1:{free_port()}"
            with (cluster.state / name / "cfs.toml").open("a") as file:
                file.write(section.replace(":9310", addresses[name]))
        stop(cluster, "meta1")
        cluster.up()
        cfs("remount", cluster.mount)
        until(lambda: metric_value(addresses["meta1"], query) == 1, seconds=WAIT_S, what=query)
        until(
            lambda: metric_value(addresses["client"], "cfs_client_silent_seconds") is not None,
            seconds=WAIT_S,
            what="the mount's metrics",
        )


def test_fail_over_and_back(tmp_path):
    a, b = Site(tmp_path / "a", "site-a"), Site(tmp_path / "b", "site-b")
    with ExitStack() as stack, runbook("failback.md", b) as step:
        stack.callback(a.down)
        stack.callback(b.down)
        a.up("--name", a.name, *OPTIONS, *TINY)
        write_thesis(a)
        (a.mount / "app.db").write_text("common")
        b.follow(a)
        step("site status")
        step("failover site-b")
        a.catch_up(b)
        step("failover site-a")
        b.catch_up(a)

        b.down()  # so that the next changes are not replicated
        (a.mount / "home/ann/notes").write_text("only at a")
        (a.mount / "app.db-wal").write_text("log of a")
        cfs("sync", a.mount)
        a.down()
        b.up()
        step("failover site-b", exit_code=1)
        step("--accept-loss")
        (b.mount / "app.db").write_text("changed at b")
        cfs("sync", b.mount)
        a.up()
        a.until_problem("took over")
        step("failback --dry-run")
        step("failback")
        step("site conflicts", at=a)
        assert (a.mount / "home/ann/notes").read_text() == "only at a"
        assert (a.mount / "app.db").read_text() == "changed at b"
        assert not (a.mount / "app.db-wal").exists()
        assert_intact(a.mount)


def test_replace_a_node(tmp_path):
    options = ("--meta", 1, "--storage", 4, "--groups", GROUPS, *OPTIONS)
    with running(tmp_path, *options) as cluster, runbook("replace-node.md", cluster) as step:
        write_thesis(cluster)
        stop(cluster, "storage3")
        wait_for_problem(cluster, "is down")
        step("status")
        step("node out")
        wait_for_problem(cluster, "is out and its data was rebuilt")
        step("node remove")
        stop(cluster, "storage1")
        with cluster.mounted(tmp_path / "fresh") as fresh:
            assert_intact(fresh)


def test_recover_metadata_nodes_and_the_admin_directory(tmp_path):
    options = ("--storage", 1, "--profile", "1+0", "--groups", GROUPS, *OPTIONS)
    with running(tmp_path, *options) as cluster, runbook("recovery.md", cluster) as step:
        paths, admin = paths_of(cluster), ("--dir", cluster.state / "admin")
        write_thesis(cluster)
        cluster.settle(seconds=WAIT_S)
        stop(cluster, "meta1")
        step("rebuild-meta")
        cluster.up()
        cluster.settle(seconds=WAIT_S)

        cluster.down()
        for name in "meta2", "meta3":
            shutil.rmtree(cluster.state / name)
        step("recover-meta", exit_code=1)
        step("--accept-loss")
        cluster.up("--meta", 1)
        step("fsck")
        assert_intact(cluster.mount)

        cfs("admin", "backup", paths["/mnt/elsewhere/cfs"], *admin)
        shutil.copy(cluster.state / "meta1/master.key", paths["/media/usb/master.key"])
        cluster.down()
        shutil.rmtree(cluster.state / "meta1")
        step("admin restore")
        cluster.up()
        step("admin release")
        assert_intact(cluster.mount)

        shutil.rmtree(cluster.state / "admin")
        step("recover-admin")
        cfs("node", "revoke", "--name", "admin", *admin)
