"""Follows a procedure while programs write, and compares every byte afterwards.

    with under_load(cluster) as load:
        ...                             # start the procedure
        load.crash("storage2")          # SIGKILL, some writes without it, and a new start
        ...                             # finish the procedure

The block fails if a write fails or hangs, or if a new client reads anything but what was written.
"""

import contextlib
import itertools
import json

from cfs.fs.node import processes
from tests.system import redundancy
from tests.system.cluster import cfs, until
from tests.system.nodes import assert_same, write_tree
from tests.system.redundancy import Load, admin

WAIT_S = 180
STEPS = 5
"""The file operations that count as progress of the load."""
_numbers = itertools.count(1)


def kill(cluster, *names):
    """Send SIGKILL to nodes, and wait until they have exited."""
    for name in names:
        cluster.kill(name)
    until(
        lambda: not any(processes.running(cluster.state / name) for name in names),
        seconds=WAIT_S,
        what=f"{names} exit",
    )


def start(cluster, *names):
    """Start stopped nodes, whose names are their roles and a number."""
    for name in names:
        redundancy.start(cluster, name)


def audited(cluster, action):
    """Return the arguments of an action's successful entries in the audit log."""
    lines = admin(cluster, "audit", "--json").stdout.splitlines()
    entries = map(json.loads, lines)
    return [e["arguments"] for e in entries if (e["action"], e["outcome"]) == (action, "ok")]


def root_leader(cluster):
    """Return the name of the node that leads the root group."""
    for node in cluster.status()["nodes"]:
        groups = node["heartbeat"]["groups"] if node["heartbeat"] else ()
        if any((group["group"], group["role"]) == (0, "leader") for group in groups):
            return node["name"]
    raise AssertionError("no node reports that it leads the root group")


def wait_for_health(cluster):
    """Wait until the cluster's health is ok."""
    until(lambda: cluster.status()["health"] == "ok", seconds=WAIT_S, what=cluster.status)


class Workload:
    """Files written beforehand, and a thread that writes, overwrites and deletes others."""

    def __init__(self, cluster, directory, *, large_bytes, pause_s):
        seed = next(_numbers)
        self._cluster = cluster
        self._path = f"{directory}/load-{seed}".lstrip("/")
        root = cluster.mount / self._path
        self._tree = write_tree(root, seed=seed, small=20, medium=6, large_bytes=large_bytes)
        cfs("sync", cluster.mount)
        self.thread = Load(root / "changing", seed=seed, pause_s=pause_s)

    def progress(self):
        """Wait until some more file operations have completed."""
        thread, goal = self.thread, self.thread.steps + STEPS
        until(lambda: thread.steps >= goal or thread.error, seconds=WAIT_S, what="writes continue")
        assert thread.error is None, f"the load failed: {thread.error!r}"

    def crash(self, *names):
        """Kill nodes, wait for writes to complete without them, and start them again."""
        kill(self._cluster, *names)
        self.progress()
        start(self._cluster, *names)

    def compare(self, mount):
        """Assert that a mount shows exactly what was written. The load must have ended."""
        assert_same(self._tree, mount / self._path)
        self.thread.root = mount / self._path / "changing"
        self.thread.verify()

    def compare_uncached(self):
        """Compare through a new client, which has to read everything from the running nodes."""
        mount = self._cluster.state.parent / f"reader-{next(_numbers)}"
        with self._cluster.mounted(mount):
            self.compare(mount)


@contextlib.contextmanager
def under_load(cluster, directory="", *, large_bytes=8 << 20, pause_s=0.3):
    """Write below a directory of the cluster's mount during the block, and compare at its end."""
    load = Workload(cluster, directory, large_bytes=large_bytes, pause_s=pause_s)
    load.thread.start()
    try:
        load.progress()
        yield load
        load.progress()
    finally:
        load.thread.end()
    cfs("sync", cluster.mount)
    load.compare_uncached()
