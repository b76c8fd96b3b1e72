"""A mount serves containers: overlays, and bind mounts that confine control requests."""

import json
import os
import shutil
import sys
import tarfile

import pytest

from cfs.core.ids import shard_of
from tests.system.cluster import cfs, run
from tests.system.namespaces import release_mounts_except
from tests.system.overlay import overlay

CFS = f"{sys.executable} -m cfs.cli.main"
REQUEST = """
import sys
from pathlib import Path
from cfs.cli.mount_control import handle_of, open_control
from cfs.fs.gateway.fuse.control_requests import ControlRequest
with open_control(Path(sys.argv[1])) as mount:
    print(mount.call(eval(f"ControlRequest({sys.argv[2]})")))
"""
CHANGES = """
echo more >> a/file; sed -i s/data/text/ b/file; chmod 600 c/file; chown 1:1 d/file
touch e/file; ln e/file e/link; mv f/file a/moved; mv g h; rm -r i; mkdir i; ln -s a j
"""
SUMMARY = "find . -mindepth 1 -printf '%p %y %m %U\\n' | sort; cat */file a/moved"


@pytest.fixture
def top(cluster, request):
    path = cluster.mount / request.node.name
    path.mkdir()
    return path


@pytest.mark.parametrize("spread", [b"0", b"1"])
def test_an_overlay_on_a_mount_behaves_as_on_a_local_disk(top, tmp_path, spread):
    os.setxattr(top, "user.cfs.spread", spread)
    for name in "abcdefgik":
        (top / "lower" / name).mkdir(parents=True)
        (top / "lower" / name / "file").write_text(f"data {name}\n")
    seen = []
    for number, layers in enumerate((tmp_path, top)):
        with overlay(top / "lower", layers, tmp_path / f"merged{number}") as merged:
            with (merged / "k/file").open() as file:  # the kernel never repeats this call
                os.fchmod(file.fileno(), 0o640)
            seen.append(run("sh", "-ec", CHANGES + SUMMARY, cwd=merged).stdout)
    assert seen[0] == seen[1]


@pytest.mark.acceptance
@pytest.mark.skipif(
    not all(map(shutil.which, ("podman", "runc", "busybox"))), reason="needs podman"
)
def test_podman_keeps_its_images_and_containers_on_a_mount(cluster, top, tmp_path):
    with tarfile.open(tmp_path / "image.tar", "w") as image:
        image.add(shutil.which("busybox"), "bin/busybox")
        image.add("/etc/os-release", "etc/link")
        image.add("/etc/passwd", "etc/old/passwd")
    script = f"""
        {release_mounts_except(cluster.mount)}
        p() {{ podman --root {top}/storage --runroot /run/root --tmpdir /run/tmp \\
            --storage-driver overlay --runtime runc --cgroup-manager cgroupfs \\
            --events-backend none "$@"; }}
        r() {{ p run --pull never --network none --cgroups no-conmon --cgroup-parent . \\
            --ulimit nofile=1024 --ulimit nproc=1024 "$@"; }}
        for private in /run /dev/shm /var/lib; do mount -t tmpfs tmpfs $private; done
        p import -q {tmp_path}/image.tar localhost/base >&2
        r --name first localhost/base /bin/busybox sh -ec '
            /bin/busybox --install -s /bin; grep -q "^overlay / " /proc/mounts
            sed -i s/root/admin/ /etc/old/passwd; mv /etc/old /etc/new; rm /etc/link
            echo one > /log; chown 5:5 /log; chmod 4755 /bin/busybox'
        p commit -q first localhost/second >&2
        r --rm -v {top}/volume:/volume localhost/second sh -ec '
            echo two >> /log; cp -p /log /volume; test ! -e /etc/old -a ! -L /etc/link
            head -c 5 /etc/new/passwd; rm -r /etc/new'
        p rm first >&2; p rmi -a >&2
    """
    (top / "volume").mkdir()
    done = run("unshare", "--mount", "--net", "sh", "-ec", script, timeout=600)
    assert done.stdout == "admin"
    log = top / "volume/log"
    assert (log.read_text(), log.stat().st_uid) == ("one\ntwo\n", 5)


class Container:
    """Runs commands as root without capabilities, with only a bind mount of `inside`."""

    def __init__(self, mount, top, view):
        self.inside, self.view = top / "inside", view
        self.outside = "/" + str((top / "outside").relative_to(mount))
        for path in (self.inside / "tree/part", top / "outside", view):
            path.mkdir(parents=True)
            (path / "file").write_text(path.name)
        self._mount = mount

    def run(self, command, *arguments, setup="true"):
        script = f"""
            {release_mounts_except(self._mount)}
            mount --bind {self.inside} {self.view}; umount -il {self._mount}; cd {self.view}
            {setup}; cd {self.view}
            exec setpriv --bounding-set=-all --inh-caps=-all {command} "$@"
        """
        return run("unshare", "--mount", "sh", "-ec", script, "-", *arguments, check=False)

    def request(self, fields):
        return self.run(f"{sys.executable} -c", REQUEST, self.view, fields)


@pytest.fixture(params=["kernel", pytest.param("pyfuse3", marks=pytest.mark.acceptance)])
def container(cluster, top, tmp_path, request):
    if request.param == "kernel":
        yield Container(cluster.mount, top, tmp_path / "view")
        return
    with cluster.mounted(tmp_path / "mnt", "--binding", "pyfuse3", name="confined") as mount:
        yield Container(mount, mount / top.name, tmp_path / "view")


def test_a_container_clones_inside_its_bind_mount_and_nowhere_else(container):
    inside = container.inside
    assert container.run(f"{CFS} clone tree copy").returncode == 0
    assert (inside / "copy/part/file").read_text() == "part"
    refused = container.request(f"source=b'{container.outside}', name=b'stolen'")
    assert "does not prove" in refused.stderr
    assert not (inside / "stolen").exists()


@pytest.mark.acceptance
def test_every_request_stays_within_the_callers_view(container):
    inside, outside = container.inside, container.inside.with_name("outside")
    (inside / "private").write_text("secret")
    os.chown(inside / "private", 1000, 1000)
    (inside / "private").chmod(0o600)
    job = cfs("clone", outside, outside.with_name("elsewhere"), "--detach", "--json").stdout
    clone = f"{CFS} clone tree stolen"
    for reason, done in (
        ("Read-only", container.run(clone, setup='mount -i -o remount,bind,ro "$PWD"')),
        ("is mounted at", container.run(clone, setup="mount -t tmpfs mask tree/part")),
        ("Permission denied", container.run(f"{CFS} clone private stolen")),
        ("expired", container.request("handle=bytes(48), name=b'stolen'")),
        ("EINVAL", container.request("handle=handle_of(Path('tree')), name=b'..'")),
        ("same directory", container.request(f"compare={outside.stat().st_ino}")),
        ("no job", container.request(f"job={json.loads(job)['id']}, action='cancel'")),
    ):
        assert done.returncode, reason
        assert reason in " ".join((done.stdout + done.stderr).split())
    assert not (inside / "stolen").exists() or not (inside / "stolen").read_bytes()


@pytest.mark.acceptance
def test_a_mount_can_refuse_control_requests(cluster, top, tmp_path):
    (top / "file").touch()
    with cluster.mounted(tmp_path / "mnt", "--no-control", name="uncontrolled") as mount:
        done = cfs("clone", mount / top.name / "file", mount / top.name / "copy", check=False)
        assert "--no-control" in done.stderr
        cfs("sync", mount)
    assert not (top / "copy").exists()


def test_cpio_keeps_the_hard_links_of_different_shards_apart(top, tmp_path):
    os.setxattr(top, "user.cfs.spread", b"1")
    for name in map(str, range(12)):
        (top / name).mkdir()
        (top / name / "file").write_text(name)
        os.link(top / name / "file", top / name / "link")
    numbers = [path.stat().st_ino for path in top.glob("*/file")]
    assert len({shard_of(number) for number in numbers}) > 1
    assert len({(shard_of(n), n % (1 << 32) >> 24) for n in numbers}) == len(
        {n % (1 << 32) >> 24 for n in numbers}
    )
    run("sh", "-ec", f"find . | cpio -o -H newc | cpio -id -D {tmp_path}", cwd=top)
    run("diff", "-r", top, tmp_path)
