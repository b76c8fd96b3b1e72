"""The processes of a Kubernetes node, called over their socket as the kubelet does."""

import errno
import fcntl
import os
import stat
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

from cfs.cli.mount_control import open_control
from cfs.core.errors import CfsError
from cfs.fs.csi import messages as m
from cfs.fs.csi import methods
from cfs.fs.csi.controller import Controller
from cfs.fs.csi.link import Link
from cfs.fs.csi.node import storing
from cfs.fs.csi.node.state import IDLE_S
from cfs.fs.gateway.fuse import mount_table
from cfs.fs.gateway.fuse.control_requests import ControlRequest
from cfs.fs.gateway.fuse.kernel import controls
from cfs.fs.gateway.unstored_query import query_unstored
from cfs.net.grpc.status import Code, RpcError
from tests.grpc_client import Client
from tests.system.cluster import RELEASE_MOUNTS, cfs, paused, run, until
from tests.system.csi_node import refusal, started, write_token

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2, "--newest-level")
BY_HANDLE = """
import ctypes, os, struct, sys
handle = struct.pack("=IiIII", 12, 0x81, *divmod(int(sys.argv[2]), 1 << 32), 0)
libc = ctypes.CDLL(None, use_errno=True)
print(libc.open_by_handle_at(os.open(sys.argv[1], 0), handle, 0), ctypes.get_errno())
"""
ONCE = m.Mode.SINGLE_NODE_MULTI_WRITER
CONTAINER_ROOT = ("setpriv", "--bounding-set=-all,+chown,+dac_override,+fowner,+setgid,+setuid")


@pytest.fixture(scope="module")
def node(cluster, tmp_path_factory):
    base = tmp_path_factory.mktemp("node")
    with started(base, write_token(cluster, base / "token")) as instance:
        instance.standby = instance.start_host("--standby")
        yield instance


@pytest.fixture(scope="module")
def other(node, tmp_path_factory):
    with started(tmp_path_factory.mktemp("other"), node.token, "two") as instance:
        yield instance


@pytest.fixture
def data(cluster, request):
    """A directory of the test's own, and its path in the cluster."""
    directory = cluster.mount / request.node.name
    directory.mkdir()
    return directory, f"/{directory.name}"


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


def test_unpublishing_stores_the_data_or_fails(cluster, node, data):
    directory, path = data
    content = os.urandom(200_000)
    target = node.publish(path, "job")
    with (target / "result").open("wb", buffering=0) as result, paused(cluster.pid("storage1")):
        result.write(content)
        with pytest.raises(RpcError), Client(node.endpoint, timeout_s=2) as client:
            client.call(methods.NODE_UNPUBLISH_VOLUME, volume_id="a:/", target_path=str(target))
        assert mount_table.stack(target)
    node.await_unpublish("job")

    node.publish(path, "job")
    for number in range(20):
        (target / str(number)).write_bytes(content)
    node.unpublish("job")
    report = query_unstored(node.volume.client)
    assert (report.count, report.changes) == (0, 0)
    assert [file.read_bytes() == content for file in directory.iterdir()] == [True] * 21
    assert storing.SYNC == controls.SYNC


def test_read_write_once_is_for_one_node_at_a_time(node, other, data):
    _, path = data
    for name in ("first", "second"):
        node.publish(path, name, mode=ONCE)
    for name in ("first", "second"):
        with pytest.raises(RpcError, match="k8s/one/default has it") as refused:
            other.publish(path, "moved", mode=ONCE)
        assert refused.value.status == Code.UNAVAILABLE
        assert not (other.base / "moved").exists()
        node.unpublish(name)
    other.publish(path, "moved", mode=ONCE)
    other.unpublish("moved")


def new_claim(node, name, *modes):
    uses = [m.VolumeCapability(mount=m.MountVolume(), access_mode=m.AccessMode(n)) for n in modes]
    _, create = Controller(Link(node.token)).handlers[methods.CREATE_VOLUME.path]
    return trio.run(create, m.CreateVolumeRequest(name, None, tuple(uses))).volume.volume_id


@pytest.mark.parametrize("first", [m.Mode.MULTI_NODE_READER_ONLY, ONCE])
def test_a_claim_is_shared_although_the_kubelet_passes_only_its_first_mode(node, other, first):
    claim = new_claim(node, f"pvc-{first:d}", first, m.Mode.MULTI_NODE_MULTI_WRITER)
    for each in (node, other, node):
        with (each.publish(claim, "modes", mode=first) / "log").open("a") as log:
            log.write(each.name)
    assert (other.base / "modes/log").read_text() == "onetwoone"
    for each in (node, other):
        each.unpublish("modes")


def test_the_mount_group_can_write_to_new_entries_unless_a_program_hides_them(node):
    target = node.publish(new_claim(node, "pvc-group", ONCE), "group", group="2000", mode=ONCE)

    def shell(user, script):
        become = ("setpriv", f"--reuid={user}", f"--regid={user}", "--groups=2000")
        run(*become, "sh", "-ec", script, cwd=target)

    shell(1000, "umask 022; mkdir -p a/b; echo 1 >a/b/file; mkfifo pipe; umask 077; echo 1 >secret")
    shell(1001, "echo 2 >>a/b/file; touch a/b/new")
    modes = [
        (target / name).stat().st_mode & 0o7777 for name in ("a/b", "a/b/file", "pipe", "secret")
    ]
    assert modes == [0o2775, 0o664, 0o664, 0o600]
    node.unpublish("group")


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
def test_the_dead_subpaths_of_a_pod_are_detached_and_no_others(node, data):
    directory, path = data
    (directory / "tree").mkdir()
    (directory / "file").touch()
    name = "pods/uid/volumes/kubernetes.io~csi/pv/mount"
    (node.base / name).parent.mkdir(parents=True)
    target, subpaths = node.publish(path, name), node.base / "pods/uid/volume-subpaths"
    sources = {"pv/a/0": target / "tree", "pv/b/0": target / "file", "pv2/a/0": directory}
    for point, source in sources.items():
        (subpaths / point).parent.mkdir(parents=True)
        (subpaths / point).mkdir() if source.is_dir() else (subpaths / point).touch()
        run("mount", "--bind", source, subpaths / point)
    node.kill(node.host, node.standby)
    node.standby, node.host = node.start_host("--standby"), node.start_host()
    until(
        lambda: [bool(mount_table.stack(subpaths / p)) for p in sources] == [False, False, True],
        seconds=120,
        what="only the dead mounts are gone",
    )
    assert (target / "tree").is_dir()
    run("umount", "-i", subpaths / "pv2/a/0")
    node.await_daemon_of(node.host)
    node.unpublish(name)


@pytest.mark.acceptance
def test_an_outage_keeps_a_pod_with_unstored_data_from_ending(cluster, node, data):
    directory, path = data
    with (node.publish(path, "waits") / "log").open("wb", buffering=0) as log:
        log.write(b"1")
        with paused(cluster.pid("storage1")):
            log.write(content := os.urandom(200_000))
            with paused(cluster.pid("meta1")), pytest.raises(RpcError, match="not stored yet"):
                node.unpublish("waits")
    cluster.settle()
    node.unpublish("waits")
    assert (directory / "log").read_bytes() == b"1" + content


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
