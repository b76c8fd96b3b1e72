"""A Kubernetes node follows its Secret and its cluster, and loses its claims when it is silent."""

import contextlib
import os

import pytest

from cfs.fs.csi import messages as m
from cfs.fs.node import processes
from cfs.net.grpc.status import RpcError
from tests.system.cluster import cfs, paused, until
from tests.system.conftest import running
from tests.system.csi_node import started, write_token

pytestmark = pytest.mark.acceptance
GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2, "--newest-level")
ONCE = m.Mode.SINGLE_NODE_MULTI_WRITER


@pytest.fixture
def node(cluster, tmp_path_factory):
    base = tmp_path_factory.mktemp("node")
    with started(base, write_token(cluster, base / "token"), base.name) as instance:
        yield instance


def close_quietly(descriptor):
    with contextlib.suppress(OSError):
        os.close(descriptor)


def await_text(path, text):
    def shows():
        with contextlib.suppress(OSError):
            return path.read_text() == text

    until(shows, seconds=240, what=f"{path} has {text!r}")


def test_a_revoked_node_says_why_it_waits_and_then_follows_the_new_token(cluster, node):
    (cluster.mount / "kept").write_text("kept")
    old = node.publish("/", "old")
    cfs("node", "lost", "k8s", "--dir", cluster.state / "admin")
    until(lambda: node.volume.status().error, seconds=240, what="the node has noticed")
    with pytest.raises(RpcError, match=r"cannot mount the CFS volume default.*revoked"):
        node.publish("/", "new")
    write_token(cluster, node.token)
    (node.await_publish("/", "new") / "kept").write_text("changed")
    await_text(old / "kept", "changed")


def test_only_a_working_token_of_another_cluster_ends_a_mount(cluster, node, tmp_path):
    (cluster.mount / "site").write_text("first")
    target = node.publish("/", "pod", mode=ONCE)
    pid = processes.running(node.volume.client)
    with running(tmp_path / "second", *OPTIONS, "--groups", GROUPS) as second:
        (second.mount / "site").write_text("second")
        write_token(cluster, node.token)
        node.token.write_text("damaged")
        cfs("volume", "create", "apps", "--dir", second.state / "admin")
        write_token(second, node.token, "--volume", "apps")
        until(lambda: node.volume.status().error, seconds=240, what="the node has tried")
        assert "may not use the volume 'default'" in node.volume.status().error
        assert processes.running(node.volume.client) == pid

        (target / "last").write_text("unsynced")
        write_token(second, node.token, "--volume", "default")
        await_text(target / "site", "second")
        assert (cluster.mount / "last").read_text() == "unsynced"

        (target / "lost").write_text("unsynced")
        second.kill_all()
        write_token(cluster, node.token)
        await_text(target / "site", "first")
    names = cfs("node", "list", "--dir", cluster.state / "admin").stdout
    assert f"k8s/{node.name}/default" in names
    assert f"{node.name}+" not in names
    node.unpublish("pod")


def test_a_silent_node_loses_its_claim_and_cannot_write_when_it_returns(cluster, node, tmp_path):
    (cluster.mount / "database").mkdir()
    file = node.publish("/database", "pod", mode=ONCE) / "file"
    with started(tmp_path / "two", node.token, "two") as other, contextlib.ExitStack() as stack:
        stack.callback(close_quietly, stale := os.open(file, os.O_WRONLY | os.O_CREAT))
        with paused(processes.running(node.volume.client)):
            moved = other.await_publish("/database", "pod", mode=ONCE) / "file"
            moved.write_text("new")
        with contextlib.suppress(OSError):
            os.write(stale, b"old")
        node.await_publish("/", "bystander")
        with pytest.raises(RpcError, match="k8s/two/default has it"):
            node.publish("/database", "pod", mode=ONCE)
        assert moved.read_text() == "new"
        other.unpublish("pod")
        await_text(file, "new")
