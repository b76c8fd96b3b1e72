"""The processes of a Kubernetes node, called over their socket as the kubelet does."""

import errno
import fcntl
import os
import signal
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cfs.cli.mount_control import open_control
from cfs.core.errors import CfsError
from cfs.fs.csi import messages as m
from cfs.fs.csi import methods
from cfs.fs.csi.node import binds
from cfs.fs.csi.node.shared_mount import HOST_VARIABLE
from cfs.fs.csi.node.state import IDLE_S, NodeState
from cfs.fs.gateway.fuse import mount_table, user_table
from cfs.fs.gateway.fuse.control_requests import ControlRequest
from cfs.fs.node import processes
from cfs.net.grpc.status import Code, RpcError
from tests.grpc_client import Client
from tests.system.cluster import RELEASE_MOUNTS, cfs, paused, run, until

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2, "--newest-level")
BY_HANDLE = """
import ctypes, os, struct, sys
handle = struct.pack("=IiIII", 12, 0x81, *divmod(int(sys.argv[2]), 1 << 32), 0)
libc = ctypes.CDLL(None, use_errno=True)
print(libc.open_by_handle_at(os.open(sys.argv[1], 0), handle, 0), ctypes.get_errno())
"""
CONTAINER_ROOT = ("setpriv", "--bounding-set=-all,+chown,+dac_override,+fowner,+setgid,+setuid")


class Node:
    """A plugin and mount hosts, with their state below `base`."""

    def __init__(self, base, token):
        self.base, self.token, self.state = base, token, NodeState(base / "state")
        self.volume = self.state.volume("default")
        self.endpoint = base / "csi.sock"
        self.children = []

    def serve(self, *words):
        ready = self.base / f"ready{len(self.children)}"
        shared = (f"--state={self.base / 'state'}", "--node-name=one", f"--ready-file={ready}")
        command = [sys.executable, "-m", "cfs.cli.main", "serve", *words, *shared]
        self.children.append(subprocess.Popen(command))
        return self.children[-1], ready

    def start_plugin(self):
        """Start a plugin, and register it as the kubelet does."""
        socket = self.base / f"registration{len(self.children)}.sock"
        plugin, ready = self.serve(
            "csi-node", f"--endpoint={self.endpoint}", f"--registration={socket}"
        )
        until(socket.exists, seconds=120, what="the plugin listens")
        with Client(socket) as client:
            expected = m.PluginInfo("CSIPlugin", "csi.cfs", str(self.endpoint), ("1.0.0",))
            assert client.call(methods.GET_INFO) == expected
            client.call(methods.NOTIFY_REGISTRATION_STATUS, plugin_registered=True)
        until(ready.exists, seconds=30, what="the plugin is ready")
        return plugin

    def start_host(self, *options):
        host, ready = self.serve("csi-mounts", f"--token-file={self.token}", *options)
        until(ready.exists, seconds=120, what="the host is ready")
        return host

    def call(self, method, **fields):
        with Client(self.endpoint, timeout_s=120) as client:
            return client.call(method, **fields)

    def publish(
        self, path, name, *, flags=(), group="", mode=m.Mode.MULTI_NODE_MULTI_WRITER, **more
    ):
        use = m.VolumeCapability(
            mount=m.MountVolume(mount_flags=flags, volume_mount_group=group),
            access_mode=m.AccessMode(mode),
        )
        volume_id, target = path if ":" in path else f"default:{path}", self.base / name
        fields = {"volume_id": volume_id, "target_path": str(target), "volume_capability": use}
        self.call(methods.NODE_PUBLISH_VOLUME, **fields, **more)
        return target

    def unpublish(self, name):
        target = str(self.base / name)
        self.call(methods.NODE_UNPUBLISH_VOLUME, volume_id="default:/", target_path=target)

    def statistics(self, path, name):
        fields = {"volume_id": f"default:{path}", "volume_path": str(self.base / name)}
        return self.call(methods.NODE_GET_VOLUME_STATS, **fields)

    def container_of(self, host):
        """Return the pids of a host, its daemons and its keepers."""
        names = {fd.resolve().name for fd in Path(f"/proc/{host.pid}/fd").iterdir()}
        started = (pid for pid in self.own_processes() if self.host_of(pid) in names)
        return [host.pid, *started]

    def host_of(self, pid):
        return processes.environment_of(pid).get(HOST_VARIABLE)

    def own_processes(self):
        named = os.fsencode(self.volume.path.parent)
        return [pid for pid, words in processes.command_lines() if named in b" ".join(words)]

    def await_daemon_of(self, host):
        def serves():
            return processes.running(self.volume.client) in self.container_of(host)

        until(serves, seconds=120, what="the host runs the daemon")

    def kill(self, *hosts):
        """Kill hosts with all that they have started, as the end of their containers does."""
        pids = [pid for host in hosts for pid in self.container_of(host)]
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                os.kill(pid, number)

    def stop(self):
        for child in self.children:
            child.kill()
            child.wait()
        for pid in self.own_processes():
            os.kill(pid, signal.SIGKILL)
        for mount in reversed(mount_table.mounts()):
            if Path(mount.point).is_relative_to(self.base):
                binds.unmount(mount.point)
                user_table.forget(mount.point)


@pytest.fixture(scope="module")
def node(cluster, tmp_path_factory):
    base = tmp_path_factory.mktemp("node")
    admin = ("--dir", cluster.state / "admin")
    token = cfs("node", "token", *admin, "--role", "provisioner", "--name", "k8s").stdout
    (base / "token").write_text(token)
    instance = Node(base, base / "token")
    try:
        instance.plugin = instance.start_plugin()
        instance.standby, instance.host = instance.start_host("--standby"), instance.start_host()
        yield instance
    finally:
        instance.stop()


@pytest.fixture
def data(cluster, request):
    """A directory of the test's own, and its path in the cluster."""
    directory = cluster.mount / request.node.name
    directory.mkdir()
    return directory, f"/{directory.name}"


def refusal(call, *arguments, **options):
    with pytest.raises(RpcError) as raised:
        call(*arguments, **options)
    return raised.value.status


def test_calls_are_idempotent(node, data):
    directory, path = data
    assert node.call(methods.NODE_GET_INFO).node_id == "one"
    for _ in range(2):
        target = node.publish(path, "a")
    (target / "file").write_text("text")
    assert (directory / "file").read_text() == "text"
    assert len(mount_table.stack(target)) == 1
    assert refusal(node.publish, path, "a", readonly=True) == Code.ALREADY_EXISTS
    assert refusal(node.publish, "/", "a") == Code.ALREADY_EXISTS
    alone = m.Mode.SINGLE_NODE_SINGLE_WRITER
    assert refusal(node.publish, path, "b", mode=alone) == Code.FAILED_PRECONDITION
    for _ in range(2):
        node.unpublish("a")
    assert not target.exists()
    assert not node.volume.is_used()


def test_options_are_applied_or_refused(node, data):
    directory, path = data
    target = node.publish(path, "flags", flags=("noexec,nosymfollow",), readonly=True)
    assert {"ro", "nosuid", "nodev", "noexec", "nosymfollow"} <= {
        *mount_table.mount_at(target).flags
    }
    reader = node.publish(path, "reader", mode=m.Mode.MULTI_NODE_READER_ONLY, flags=("rw",))
    with pytest.raises(OSError, match="Read-only"):
        (reader / "file").touch()
    for options in (
        {"flags": ("noatime",)},
        {"flags": ("suid",)},
        {"group": "staff"},
        {"mode": 0},
        {"volume_context": {"subdir": "x"}},
        {"volume_context": {"csi.storage.k8s.io/ephemeral": "true"}},
    ):
        assert refusal(node.publish, path, "refused", **options) == Code.INVALID_ARGUMENT

    (directory / "old").touch()
    node.publish(path, "kept", group="2000")
    assert directory.stat().st_gid == 0
    shared = node.publish(path, "shared", group="2000", volume_context={"applyFsGroup": "true"})
    (shared / "new").touch()
    assert stat.S_IMODE(directory.stat().st_mode) == 0o2775
    assert [(directory / name).stat().st_gid for name in (".", "old", "new")] == [2000, 0, 2000]
    for name in ("flags", "reader", "kept", "shared"):
        node.unpublish(name)


def test_flags_reach_other_mount_namespaces(node, data):
    """A pod gets the copy that propagates to the node, which a remount would leave writable."""
    _, path = data
    node.publish(path, "source")
    program = (
        "import os, subprocess, sys; from cfs.fs.csi.node import binds; "
        "binds.bind(os.open(sys.argv[1], os.O_PATH), sys.argv[2], ['ro'])"
    )
    script = f"""
        mount -t tmpfs --make-shared tmpfs "$1" && mkdir "$1/target"
        unshare --mount --propagation unchanged "$0" -c "{program}" "$2" "$1/target"
        findmnt -no VFS-OPTIONS "$1/target"; {RELEASE_MOUNTS}
    """
    (node.base / "pods").mkdir()
    paths = (node.base / "pods", node.base / "source")
    assert run("unshare", "--mount", "sh", "-c", script, sys.executable, *paths).stdout[:3] == "ro,"
    node.unpublish("source")


def test_a_volume_leads_to_no_other_directory(node, data):
    directory, path = data
    for name in ("mine", "theirs"):
        (directory / name).mkdir()
    (directory / "theirs/private").write_text("private")
    target = node.publish(f"{path}/mine", "mine")
    (target / "link").symlink_to("../theirs")
    (target / "host").symlink_to("/")
    for suffix in ("link", "host/etc", "../theirs", "absent"):
        assert refusal(node.publish, f"{path}/mine/{suffix}", "other") == Code.NOT_FOUND
    assert not (node.base / "other").exists()
    assert not (target / ".snapshots/.trash").exists()
    for request in (
        ControlRequest(source=os.fsencode(f"{path}/theirs/private"), name=b"copy"),
        ControlRequest(job=1),
        ControlRequest(compare=1),
        ControlRequest(warm_up=()),
        ControlRequest(sync=True, traffic=True),
    ):
        with open_control(target) as control, pytest.raises(CfsError, match="refuses control"):
            control.call(request)
    number = (directory / "theirs/private").stat().st_ino
    opened = run(*CONTAINER_ROOT, sys.executable, "-c", BY_HANDLE, target, number)
    assert opened.stdout.split() == ["-1", str(errno.EPERM)]
    node.unpublish("mine")


def test_statistics_and_health(cluster, node, data):
    directory, path = data
    cfs("quota", "set", directory, "--bytes", "8MiB", "--dir", cluster.state / "admin")
    node.publish(path, "measured")
    reply = node.statistics(path, "measured")
    assert (reply.usage[0].total, reply.usage[0].used) == (8 << 20, 0)
    assert not reply.volume_condition.abnormal
    assert refusal(node.statistics, "/", "measured") == Code.NOT_FOUND
    directory.rmdir()
    condition = node.statistics(path, "measured").volume_condition
    assert condition.abnormal
    assert "deleted" in condition.message
    node.unpublish("measured")


def test_files_and_locks_outlive_the_container_of_their_daemon(node, data):
    directory, path = data
    with (node.publish(path, "held") / "log").open("wb", buffering=0) as log:
        fcntl.flock(log, fcntl.LOCK_EX)

        def append(text):
            log.write(text)
            os.fsync(log.fileno())

        append(b"1")
        node.kill(node.host)
        node.await_daemon_of(node.standby)
        append(b"2")
        node.host = node.start_host()
        node.await_daemon_of(node.host)
        append(b"3")
        assert (directory / "log").read_bytes() == b"123"
        assert run("flock", "-n", directory / "log", "true", check=False).returncode == 1
    node.unpublish("held")


@pytest.mark.acceptance
def test_a_terminated_host_leaves_its_mounts_to_the_standby(node, data):
    directory, path = data
    with (node.publish(path, "left") / "log").open("wb", buffering=0) as log:
        log.write(b"unsynced")
        node.host.terminate()
        assert node.host.wait(timeout=120) == 0
        node.await_daemon_of(node.standby)
        os.fsync(log.fileno())
    assert (directory / "log").read_bytes() == b"unsynced"
    node.host = node.start_host()
    node.unpublish("left")


@pytest.mark.acceptance
def test_targets_are_bound_again_after_the_loss_of_all_holders(node, data):
    directory, path = data
    (directory / "file").write_text("text")
    target = node.publish(path, "lost", readonly=True)
    for _ in range(2):
        node.kill(node.host, node.standby)
        assert "mount has ended" in node.statistics(path, "lost").volume_condition.message
        node.standby, node.host = node.start_host("--standby"), node.start_host()
        until(
            lambda: not node.statistics(path, "lost").volume_condition.abnormal,
            seconds=120,
            what="the target is bound again",
        )
        assert (target / "file").read_text() == "text"
        assert ["ro" in mount.flags for mount in mount_table.stack(target)] == [True, True]
        node.await_daemon_of(node.host)
    node.unpublish("lost")
    assert not target.exists()


@pytest.mark.acceptance
def test_an_outage_is_reported_and_does_not_keep_pods_from_ending(cluster, node, data):
    _, path = data
    node.publish(path, "first")
    node.publish(path, "second")
    with paused(cluster.pid("meta1")), ThreadPoolExecutor(8) as pool:

        def abnormal(_):
            return node.statistics(path, "first").volume_condition.abnormal

        until(lambda: all(pool.map(abnormal, range(8))), seconds=120, what="it is abnormal")
        node.unpublish("first")
        node.unpublish("second")


@pytest.mark.acceptance
def test_an_unknown_cfs_volume_is_reported_and_an_idle_mount_ends(node, data):
    _, path = data
    with pytest.raises(RpcError, match="cannot mount the CFS volume absent"):
        node.publish("absent:/", "absent")
    node.publish(path, "idle")
    node.unpublish("idle")
    users = node.volume.path / "users"
    os.utime(users, (0, users.stat().st_mtime - IDLE_S))
    until(lambda: not mount_table.stack(node.volume.mountpoint), seconds=60, what="it has ended")
    assert node.publish(path, "idle").is_dir()
    node.unpublish("idle")


@pytest.mark.acceptance
def test_a_revoked_node_enrols_again(cluster, node, data):
    _, path = data
    node.publish(path, "before")
    node.kill(node.host, node.standby)
    cfs("node", "revoke", "--name", "k8s/one/default", "--dir", cluster.state / "admin")
    node.host = node.start_host()
    until(
        lambda: not node.statistics(path, "before").volume_condition.abnormal,
        seconds=240,
        what="the node has mounted again",
    )
    node.unpublish("before")


@pytest.mark.acceptance
def test_the_last_host_unmounts_when_it_is_terminated(node, data):
    directory, path = data
    (node.publish(path, "last") / "file").write_text("unsynced")
    node.unpublish("last")
    for host in (node.standby, node.host):
        host.terminate()
    assert node.host.wait(timeout=120) == 0
    assert not mount_table.stack(node.volume.mountpoint)
    assert (directory / "file").read_text() == "unsynced"
