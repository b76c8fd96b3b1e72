"""The runbook for draining a disk works under write load, and so do the console's buttons."""

import json
import shutil
from pathlib import Path

import pytest

from cfs.fs.node.ports import SystemPorts
from tests.system import redundancy
from tests.system.cluster import cfs, until
from tests.system.conftest import running
from tests.system.console import chromium, confirm, show, sign_in_link, visit
from tests.system.nodes import configure, stop
from tests.system.runbook import runbook
from tests.system.under_load import (
    WAIT_S,
    audited,
    kill,
    root_leader,
    start,
    under_load,
    wait_for_health,
)

pytestmark = pytest.mark.acceptance


def add_disks(cluster, count):
    """Add disks to storage1, and return the paths of all."""
    directory = cluster.state / "storage1"
    (first,) = SystemPorts(directory).disks()
    paths = [first.path, *(f"{first.path}{number + 2}" for number in range(count))]
    stop(cluster, "storage1")
    configure(cluster, "storage1", "storage", disks=json.dumps(paths))
    start(cluster, "storage1")
    until(lambda: len(disks(cluster)) == len(paths), seconds=WAIT_S, what="the disks are open")
    wait_for_health(cluster)
    return paths


def disks(cluster):
    (beat,) = (n["heartbeat"] for n in cluster.status()["nodes"] if n["name"] == "storage1")
    return {disk["name"]: disk for disk in beat["store"]["disks"]} if beat else {}


def drain(cluster, disk, *options, node="storage1", check=True):
    words = ("node", "drain", node, "--disk", disk, *options)
    return cfs(*words, "--dir", cluster.state / "admin", check=check)


def open_files(cluster):
    process = Path(f"/proc/{cluster.pid('storage1')}")
    links = [link.resolve() for link in (process / "fd").iterdir()]
    return f"{links}{(process / 'maps').read_text()}"


def test_a_disk_is_drained_and_exchanged_while_nodes_die(tmp_path):
    with running(tmp_path, "--shards", 1, "--groups", 8) as cluster:
        with under_load(cluster, large_bytes=48 << 20) as load:
            # Each restart of the job moves a fragment at once, so the disk needs all of them.
            old, _ = add_disks(cluster, 1)
            assert "has no disk" in drain(cluster, "/nowhere", check=False).stderr
            only = SystemPorts(cluster.state / "storage2").disks()[0].path
            assert "only working disk" in drain(cluster, only, node="storage2", check=False).stderr
            drain(cluster, old, "--max-rate", "20K", "--detach")
            until(lambda: redundancy.jobs(cluster)[-1]["done"], seconds=WAIT_S, what="it begins")
            leader = root_leader(cluster)
            load.crash("storage1")
            load.crash(leader)
            wait_for_health(cluster)
            assert disks(cluster)[old]["stored"], "the drain is still in progress"
            with runbook("replace-disk.md", cluster, section="Drain a disk") as step:
                drain(cluster, old, "--max-rate", "500K", "--detach")
                step("drain")
                assert f"{old}/" not in open_files(cluster), "it can be unmounted"
                shutil.rmtree(old)
                Path(old).mkdir()
                load.crash("storage1")
                wait_for_health(cluster)
                assert old not in disks(cluster)
                assert not list(Path(old).iterdir())
                step("replace-disk")
            until(lambda: old in disks(cluster), seconds=WAIT_S, what="the new disk is in use")
            wait_for_health(cluster)
            assert len(redundancy.jobs(cluster, "repair")) == 2, "only the crashes cause repairs"
            kill(cluster, "storage2")  # the comparison needs every fragment of storage1
        assert len(audited(cluster, "disk_drain")) == 3


def test_a_drained_disk_never_counts_as_missing(tmp_path):
    with running(tmp_path, "--shards", 1, "--groups", 8, "--meta", 1) as cluster:
        for disk in (paths := add_disks(cluster, 4))[1:]:
            drain(cluster, disk, "--detach")

            def is_done():
                assert "lacks" not in str(cluster.status()["problems"])
                return redundancy.jobs(cluster, "drain-disk")[-1]["state"] == "done"

            until(is_done, seconds=WAIT_S, what=lambda: redundancy.jobs(cluster))
            assert disk not in disks(cluster)
        assert list(disks(cluster)) == paths[:1]
        assert "lacks" not in str(cluster.status()["problems"])


def test_the_console_drains_a_disk_and_starts_maintenance(tmp_path):
    with running(tmp_path, "--shards", 1, "--groups", 8, "--meta", 1) as cluster:
        old, _ = add_disks(cluster, 1)
        redundancy.admin(cluster, "set", "move_rate", "10K")
        link = sign_in_link(cluster, "ann", "operator")["link"]
        with under_load(cluster, large_bytes=32 << 20), chromium() as browser:
            with visit(browser, link, outage=True) as page:
                show(page, "nodes")
                row = page.locator("div.disk", has=page.get_by_title(old, exact=True))
                command = confirm(page, row.get_by_role("button", name="Empty"))
                assert command == f"cfs node drain --disk={old} --detach storage1"
                confirm(page, row.get_by_role("button", name="Keep"))
                row.get_by_role("button", name="Empty").wait_for()
                redundancy.admin(cluster, "set", "move_rate", "100M")
                confirm(page, row.get_by_role("button", name="Empty"))
                row.wait_for(state="detached")
                card = page.locator(".cards > *", has_text="storage2")
                confirm(page, card.get_by_role("button", name="Maintenance"))
                card.get_by_text("Can be stopped").wait_for()
                confirm(page, card.get_by_role("button", name="End maintenance"))
            wait_for_health(cluster)
