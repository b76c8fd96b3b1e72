"""Scrub on a real cluster detects, reports and repairs corruption at rest."""

import json
import signal
import time

import pytest

from tests.system.cluster import LENIENT, LIGHT, Cluster, cfs, full, until
from tests.system.nodes import (
    assert_same,
    flip,
    pack_soon,
    remount,
    settle,
    stop,
    storage_status,
    store_data_on,
    volumes,
    write_tree,
)

OPTIONS = LIGHT
VICTIM = "storage1"


@pytest.fixture(scope="module")
def cluster(cluster: Cluster):
    """The test module's cluster, with small files moved to storage nodes after a second."""
    pack_soon(cluster)
    return cluster


@pytest.fixture(scope="module")
def tree(cluster):
    """A directory tree on the mount, with all of its data on the storage nodes."""
    contents = write_tree(
        cluster.mount / "tree",
        seed=4,
        small=full(2000, 100),
        medium=full(200, 12),
        large_bytes=full(256 << 20, 8 << 20),
    )
    settle(cluster)
    return contents


def scrub(cluster, *options):
    """Run a scrub to completion and return its job result."""
    admin = cluster.state / "admin"
    output = cfs(
        "admin", "scrub", *options, "--json", "--dir", admin, timeout=full(600, 240)
    ).stdout
    events = [json.loads(line) for line in output.splitlines()]
    return events[-1]


def findings(cluster, *options):
    """Return the unresolved scrub findings, or all findings with --all."""
    output = cfs("admin", "findings", *options, "--json", "--dir", cluster.state / "admin").stdout
    return json.loads(output)["findings"]


def all_in(cluster):
    """Wait until every node is in service and has sent a heartbeat."""

    def are_in():
        return all(n["state"] == "in" and n["heartbeat"] for n in cluster.status()["nodes"])

    until(are_in, seconds=20 * LENIENT, what="every node is in")


def read_without(cluster, tree, name):
    """Read everything with one storage node suspended, exposing damage on the others."""
    cluster.kill(name, signal.SIGSTOP)
    try:
        remount(cluster)
        assert_same(tree, cluster.mount / "tree")
    finally:
        cluster.kill(name, signal.SIGCONT)
    all_in(cluster)


def test_scrub_finds_no_damage_in_new_data(cluster, tree):
    scrub(cluster, "--deep")
    assert findings(cluster, "--all") == []
    stored = storage_status(cluster.status(), VICTIM)
    assert stored["scrub_damaged"] == 0


def test_damage_at_rest_is_reported_with_its_files_and_repaired(cluster, tree):
    flipped = sum(flip(p, every=300_000, seed=n) for n, p in enumerate(volumes(cluster, VICTIM)))
    assert flipped
    scrub(cluster, "--node", VICTIM, "--report")
    reported = findings(cluster, "--files")
    assert reported
    assert all(f["state"] == "open" and f["where"].startswith(VICTIM) for f in reported)
    named = {path.removeprefix("/tree/") for f in reported for path in f["files"]}
    assert named & set(tree)
    scrub(cluster, "--node", VICTIM)
    assert findings(cluster) == []
    assert {f["state"] for f in findings(cluster, "--all")} == {"repaired"}
    before = len(findings(cluster, "--all"))
    scrub(cluster, "--all")
    assert len(findings(cluster, "--all")) == before
    read_without(cluster, tree, "storage2")
    assert storage_status(cluster.status(), VICTIM)["scrub_repaired"] > 0


def repaired(cluster, name, since_ms):
    """Wait until the fragments that a node lost after `since_ms` are rebuilt automatically."""

    def rebuilt():
        status = cluster.status()
        seen = storage_status(status, name)["lost_ms"] > since_ms
        return seen and not any("lost fragments" in p for p in status["problems"])

    until(
        rebuilt, seconds=full(300, 60) * LENIENT, what=f"the lost fragments of {name} are rebuilt"
    )


@pytest.mark.acceptance
def test_a_lost_volume_is_rebuilt_automatically(cluster, tree):
    since_ms = time.time() * 1000
    stop(cluster, VICTIM)
    for path in volumes(cluster, VICTIM):
        path.unlink()
    cluster.up()
    all_in(cluster)
    repaired(cluster, VICTIM, since_ms)
    read_without(cluster, tree, "storage3")
    assert scrub(cluster, "--deep")["findings"] == 0


@pytest.mark.acceptance
def test_a_disk_restored_from_an_old_copy_is_repaired_automatically(cluster, tree):
    stop(cluster, VICTIM)
    older = {path: path.read_bytes() for path in volumes(cluster, VICTIM)}
    cluster.up()
    all_in(cluster)
    late = write_tree(cluster.mount / "late", seed=5, small=0, medium=20, large_bytes=4 << 20)
    settle(cluster)
    since_ms = time.time() * 1000
    stop(cluster, VICTIM)
    for path in volumes(cluster, VICTIM):
        path.unlink()
    for path, content in older.items():
        path.write_bytes(content)
    cluster.up()
    all_in(cluster)
    repaired(cluster, VICTIM, since_ms)
    cluster.kill("storage3", signal.SIGSTOP)
    try:
        remount(cluster)
        assert_same(late, cluster.mount / "late")
    finally:
        cluster.kill("storage3", signal.SIGCONT)
    all_in(cluster)


@pytest.mark.acceptance
def test_a_single_file_can_be_scrubbed(cluster, tree):
    for number, path in enumerate(volumes(cluster, VICTIM)):
        flip(path, every=100_000, seed=40 + number)
    scrub(cluster, cluster.mount / "tree" / "large")
    scrub(cluster, "/tree")
    scrub(cluster, "--deep")
    assert findings(cluster) == []
    read_without(cluster, tree, "storage2")


def test_reading_damaged_data_triggers_its_repair(cluster, tree):
    tree["on-victim"] = store_data_on(cluster, VICTIM, cluster.mount / "tree" / "on-victim")
    for number, path in enumerate(volumes(cluster, VICTIM)):
        flip(path, every=20_000, seed=80 + number)
    repaired = storage_status(cluster.status(), VICTIM)["scrub_repaired"]
    remount(cluster)
    assert_same(tree, cluster.mount / "tree")

    def was_repaired():
        return storage_status(cluster.status(), VICTIM)["scrub_repaired"] > repaired

    until(was_repaired, seconds=30 * LENIENT, what="the damage found by reads is repaired")
