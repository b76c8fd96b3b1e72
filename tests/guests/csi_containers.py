"""Runs a Kubernetes node's processes in cgroups like the kubelet's, and exhausts their memory.

On cgroup v2 the kubelet sets `memory.oom.group`, so the kernel kills a daemon together with its
keeper and its mount host. This changes the hierarchy, so it runs only in a guest:

    python -m tests.guests.csi_containers DIRECTORY TOKEN_FILE
"""

import os
import sys
from pathlib import Path

from cfs.fs.node import processes
from cfs.fs.node.control_groups import CGROUPS, groups_of
from tests.system.csi_node import Node

PODS = CGROUPS / "kubepods"
LIMIT_BYTES = 512 << 20


class ContainedNode(Node):
    """A node that starts each of its processes in a new cgroup."""

    def serve(self, *words):
        own, container = group_of(os.getpid()), PODS / str(len(self.children))
        container.mkdir()
        (container / "memory.oom.group").write_text("1")
        (container / "memory.max").write_text(str(LIMIT_BYTES))
        (container / "cgroup.procs").write_text("0")
        try:
            return super().serve(*words)
        finally:
            (own / "cgroup.procs").write_text("0")

    def assert_serves(self, host):
        self.await_daemon_of(host)
        assert group_of(processes.running(self.volume.client)) == group_of(host.pid)


def group_of(pid):
    return CGROUPS / groups_of(pid)[CGROUPS].lstrip("/")


def main(base, token):
    base.mkdir()
    PODS.mkdir()
    (PODS / "cgroup.subtree_control").write_text("+memory")
    node = ContainedNode(base, token)
    try:
        node.start_plugin()
        host, standby = node.start_host(), node.start_host("--standby")
        with (node.await_publish("/", "pod") / "log").open("wb", buffering=0) as log:

            def append(text):
                log.write(text)
                os.fsync(log.fileno())

            append(b"1")
            node.assert_serves(host)
            container = group_of(host.pid)
            (container / "memory.max").write_text("0")
            assert "oom_group_kill 1" in (container / "memory.events").read_text()
            node.assert_serves(standby)
            append(b"2")
            assert not (container / "cgroup.procs").read_text()
            node.assert_serves(node.start_host())
            append(b"3")
        node.unpublish("pod")
    finally:
        node.stop()


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
