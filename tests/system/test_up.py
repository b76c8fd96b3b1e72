"""`cfs up` and `cfs down` act on their own cluster only, and report only what is so."""

import contextlib
import http.client
import os
import re
import shutil
import signal
import socket
import subprocess
import sys

import pytest

from cfs.cli import embedded_s3, up_state
from cfs.cli.commands import umount
from cfs.fs.gateway.fuse.mount_table import mount_at
from cfs.fs.node import processes
from cfs.fs.node.daemons import daemons, was_revived
from tests.system.cluster import RELEASE_MOUNTS, Cluster, cfs, keeper_pid, paused, run, until
from tests.system.conftest import running

OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1, "--groups", 4)


@pytest.fixture(scope="module")
def other(tmp_path_factory):
    with running(tmp_path_factory.mktemp("other"), *OPTIONS) as instance:
        yield instance


@contextlib.contextmanager
def mounted(point, *source):
    point.mkdir(exist_ok=True)
    run("mount", *source, point)
    try:
        yield point
    finally:
        run("umount", "--internal-only", "--lazy", point)


def refusal(state, mount):
    done = cfs("up", "--state", state, "--mount", mount, *OPTIONS, check=False)
    assert (done.returncode, done.stdout) == (1, ""), done.stderr
    return done.stderr


def test_another_file_system_is_not_taken_for_the_mount(cluster, tmp_path):
    with mounted(tmp_path / "tmpfs", "-t", "tmpfs", "tmpfs") as point:
        assert "is a mount point already" in refusal(tmp_path / "state", point)
    with mounted(tmp_path / "bound", "--bind", cluster.mount) as point:
        assert "a mount of another cluster" in refusal(tmp_path / "state", point)
    assert not (tmp_path / "state").exists()


def test_a_covered_mount_is_not_reported(cluster, other):
    with mounted(cluster.mount, "-t", "tmpfs", "tmpfs"):
        assert "is a mount point already" in refusal(cluster.state, cluster.mount)
    with mounted(cluster.mount, "--bind", other.mount):
        assert "a mount of another cluster" in refusal(cluster.state, cluster.mount)


def test_a_bind_mount_elsewhere_is_no_obstacle(cluster, tmp_path):
    with mounted(tmp_path / "bound", "--bind", cluster.mount):
        assert f"mounted at {cluster.mount}" in cluster.up().stdout


def test_a_bind_mount_that_does_not_respond_is_not_aborted(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(umount, "probe_mount", lambda *_: None)
    monkeypatch.setattr(umount, "abort", lambda _: pytest.fail("the live mount is aborted"))
    with mounted(tmp_path / "bound", "--bind", cluster.mount) as point:
        assert not umount.is_gone(point)


def test_a_path_belongs_to_the_cluster_that_mounted_it_last(cluster, other):
    point, earlier = cluster.mount, cluster.pid("client")
    cfs("umount", other.mount)
    with (point / "open").open("w"):
        cfs("umount", "--lazy", point)
        try:
            for _ in range(2):  # the second run finds both daemons
                cfs("up", "--state", other.state, "--mount", point, "--no-trial")
            assert "a mount of another cluster" in refusal(cluster.state, point)
            helper = cfs("mount-helper", cluster.state / "client", point, check=False)
            assert "is a mount point already" in helper.stderr
            later = other.pid("client")
            assert f"no longer by {later}" in cfs("remount", point).stdout
        finally:
            run("umount", "--internal-only", "--lazy", point, check=False)
    until(lambda: not (processes.alive(earlier) or daemons(point)), seconds=60, what="both exit")
    cluster.up()
    other.up()


def test_a_revived_daemon_keeps_its_mount_point(cluster, tmp_path):
    device = mount_at(cluster.mount).device
    keeper_pid(cluster.mount)
    with paused(cluster.pid("meta1")):  # so that the new daemon writes no pid file
        os.kill(cluster.pid("client"), signal.SIGKILL)
        until(lambda: any(map(was_revived, daemons(cluster.mount))), seconds=30, what="a revival")
        assert f"mounted at {cluster.mount} already" in refusal(cluster.state, tmp_path)
        cluster.kill("meta1")
    assert "tested: " in cluster.up("--trial").stdout
    assert mount_at(cluster.mount).device == device
    with mounted(cluster.mount, "-t", "tmpfs", "tmpfs"):
        again = cfs("mount", "--dir", cluster.state / "client", cluster.mount, check=False)
        assert "is a mount point already" in again.stderr


def pids(state):
    return {file: processes.running(file.parent) for file in state.rglob(processes.PID_FILE)}


def test_a_copy_of_the_state_leaves_the_original_alone(cluster, tmp_path):
    copy = Cluster(tmp_path / "copy", tmp_path / "mnt")
    with contextlib.ExitStack() as stack:  # so that no file vanishes during the copy
        for name in ("client", "storage1", "meta1"):
            stack.enter_context(paused(cluster.pid(name)))
        run("cp", "-a", cluster.state, copy.state)
    try:
        for _ in range(2):  # the second time, the copied pid files are out of date
            before = pids(cluster.state)
            assert f"is a copy of {cluster.state}," in refusal(copy.state, copy.mount)
            assert cfs("down", "--state", copy.state).stdout == "nothing was running\n"
            assert pids(cluster.state) == before
            assert mount_at(cluster.mount)
            cfs("down", "--state", cluster.state)
            cluster.up()
        cfs("down", "--state", cluster.state)
        assert "tested: " in copy.up("--trial").stdout
    finally:
        copy.down()
    cluster.up()


def test_a_state_keeps_its_processes_under_another_name(cluster, tmp_path):
    (link := tmp_path / "link").symlink_to(cluster.state)
    cfs("up", "--state", link, "--mount", cluster.mount)
    moved = cluster.state.rename(tmp_path / "moved")
    try:
        done = cfs("down", "--state", moved, check=False)  # the daemon cannot record its clean exit
        assert done.stdout == "stopped client, storage1, meta1\n"
        assert not any(pids(moved).values())
    finally:
        shutil.rmtree(cluster.state, ignore_errors=True)
        moved.rename(cluster.state)
    cluster.up()


def test_a_mount_is_not_reported_for_a_state_that_has_replaced_its_own(cluster, other, tmp_path):
    cfs("down", "--state", other.state)
    cfs("umount", cluster.mount)
    cluster.up()  # a daemon that is no successor
    aside = cluster.state.rename(tmp_path / "aside")
    try:
        run("cp", "-aT", other.state, cluster.state)
        assert "were removed or moved" in refusal(cluster.state, cluster.mount)
    finally:
        shutil.rmtree(cluster.state)
        aside.rename(cluster.state)
    other.up()


def test_the_processes_of_a_removed_state_are_named_and_can_be_ended(other):
    before = [other.pid(name) for name in other.nodes() if name != "admin"]
    shutil.rmtree(other.state.rename(other.state.with_name("removed")))
    advice = refusal(other.state, other.mount).split("'")[1]
    assert not (other.state / "admin").exists()
    for program, *words in map(str.split, advice.split("; ")):
        if program == "cfs":
            cfs(*words, check=False)  # the daemon cannot record its clean exit
        else:
            assert set(map(int, words)) < set(before)
            run("sh", "-c", " ".join((program, *words)))
    until(lambda: not any(map(processes.alive, before)), seconds=60, what="the processes exit")
    assert "tested: " in other.up(*OPTIONS, "--trial").stdout


def test_a_container_with_the_same_state_path_is_no_obstacle(tmp_path):
    script = f"{RELEASE_MOUNTS}; echo started; read -r _"
    words = ["unshare", "--mount", "sh", "-c", script, "serve", "--dir", tmp_path / "meta1"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        assert container.stdout.readline() == b"started\n"
        up_state.require_no_orphans(tmp_path)


def test_two_commands_at_once_both_succeed_although_one_stays_in_the_foreground(tmp_path):
    instance = Cluster(tmp_path / "state", tmp_path / "mnt")
    words = ["up", "--state", instance.state, "--mount", instance.mount, *OPTIONS, "--foreground"]
    with subprocess.Popen([sys.executable, "-m", "cfs.cli.main", *map(str, words)]) as first:
        try:
            until((instance.state / "meta1").exists, seconds=60, what="the first command begins")
            assert "waiting for another cfs up" in instance.up(*OPTIONS).stderr
            assert first.poll() is None
        finally:
            first.kill()
            instance.down()


def test_the_s3_address_is_printed_only_while_the_mount_serves_it(cluster):
    url = embedded_s3.url(cluster.state)
    address = "127.0.0.1", int(url.rpartition(":")[2])
    cfs("umount", cluster.mount)
    with socket.create_server(address):
        done = cluster.up()
        assert url not in done.stdout
        assert f"another program uses 127.0.0.1:{address[1]}" in done.stderr
    until(lambda: embedded_s3.url(cluster.state), seconds=30, what="the daemon listens")
    with contextlib.closing(http.client.HTTPConnection(*address, timeout=60)) as connection:
        connection.request("GET", "/")
        assert connection.getresponse().status == 403
    done = cluster.up()
    assert f"s3:    {url} " in done.stdout
    assert "another program" not in done.stderr


def test_a_lost_node_is_replaced_as_advised_and_removed_nodes_stay_away(tmp_path):
    with running(tmp_path, "--meta", 1, "--storage", 3, "--shards", 1, "--groups", 4) as instance:
        state, content = instance.state, os.urandom(1 << 20)
        (instance.mount / "file").write_bytes(content)
        cfs("down", "--state", state)
        lost = (state / "storage2").rename(tmp_path / "lost")
        more, out, remove = map(str.split, re.findall("'(.*?)'", instance.up().stderr)[:3])
        assert not (state / "storage2").exists()
        assert (instance.mount / "file").read_bytes() == content
        instance.up(*more)
        admin = ("--dir", state / "admin")
        cfs(*out[1:], *admin)
        until(lambda: not cfs(*remove[1:], *admin, check=False).returncode, seconds=90, what=remove)
        assert "storage2 was removed" in instance.up().stderr
        assert not (state / "storage2").exists()
        lost.rename(state / "storage2")
        assert "storage2 was removed" in instance.up().stderr
        assert processes.running(state / "storage2") is None
        assert instance.status()["health"] == "ok"
