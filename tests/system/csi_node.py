"""The driver's processes on one node, called over their socket as the kubelet does."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from cfs.fs.csi import messages as m
from cfs.fs.csi import methods
from cfs.fs.csi.node import binds
from cfs.fs.csi.node.shared_mount import HOST_VARIABLE
from cfs.fs.csi.node.state import NodeState
from cfs.fs.gateway.fuse import mount_table, user_table
from cfs.fs.node import processes
from cfs.net.grpc.status import RpcError
from tests.grpc_client import Client
from tests.system.cluster import cfs, until


class Node:
    """A plugin and mount hosts, with their state below `base`."""

    def __init__(self, base, token, name="one"):
        self.name = name
        self.base, self.token, self.state = base, token, NodeState(base / "state")
        self.volume = self.state.volume("default")
        self.endpoint = base / "csi.sock"
        self.children = []

    def serve(self, *words):
        ready = self.base / f"ready{len(self.children)}"
        shared = (f"--state={self.base / 'state'}", f"--node-name={self.name}")
        command = [sys.executable, "-m", "cfs.cli.main", "serve", *words, *shared]
        command.append(f"--ready-file={ready}")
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

    def await_publish(self, path, name, **options):
        return _repeated(lambda: self.publish(path, name, **options))

    def await_unpublish(self, name):
        _repeated(lambda: self.unpublish(name))

    def container_of(self, host):
        """Return the pids of a host, its daemons and its keepers."""
        names = set()
        for fd in Path(f"/proc/{host.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # it was closed since the listing
                names.add(fd.readlink().name)
        children = (pid for pid in self.own_processes() if self.host_of(pid) in names)
        return [host.pid, *children]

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


def _repeated(call):
    """Repeat a call until it succeeds, as the kubelet does."""
    errors = []

    def attempt():
        try:
            return [call()]
        except RpcError as error:
            errors[:] = [error]
            return None

    return until(attempt, seconds=240, what=lambda: f"the call succeeds: {errors}")[0]


def write_token(cluster, path, *options):
    """Replace the token in a file at once, as the kubelet updates a Secret."""
    words = ("--dir", cluster.state / "admin", "--role", "provisioner", "--name", "k8s")
    path.with_suffix(".new").write_text(cfs("node", "token", *words, *options).stdout)
    return path.with_suffix(".new").replace(path)


@contextlib.contextmanager
def started(base, token, name="one"):
    """Run a node with a plugin and one mount host."""
    base.mkdir(exist_ok=True)
    node = Node(base, token, name)
    try:
        node.plugin, node.host = node.start_plugin(), node.start_host()
        yield node
    finally:
        node.stop()


def refusal(call, *arguments, **options):
    with pytest.raises(RpcError) as raised:
        call(*arguments, **options)
    return raised.value.status
