"""The ARM64 files under qemu-user, whose handler is registered only in a user namespace.

The kernel is still this machine's, so the seccomp filter and ARM64's memory ordering are untested.
"""

import contextlib
import json
import platform
import random
import shlex
import tarfile

import boto3
import pytest

from cfs.cli.commands.up import free_port
from tests.guests.software import build_dist
from tests.system.cluster import run, until
from tests.system.namespaces import namespaces
from tests.system.test_metrics import metric_value
from tools.dist import sysroot
from tools.dist.architecture import AMD64, ARM64

pytestmark = [
    pytest.mark.acceptance,
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the other tests run natively"),
    pytest.mark.skipif(
        [*map(int, platform.release().split(".")[:2])] < [6, 7],
        reason="needs Linux 6.7, for binfmt_misc in a user namespace",
    ),
]
GROUPS = 16
OPTIONS = ("--meta", 1, "--shards", 1)
DATA = random.Random(1).randbytes(6 << 20) + b"compressible " * (1 << 18)
DEBIAN = ("dash", "coreutils", "diffutils", "findutils", "gzip", "libc-bin", "libstdc++6", "rpm")
HEADER = r"\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\xb7\x00"
MASK = r"\xff\xff\xff\xff\xff\xff\xff\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff"
"""With HEADER, selects the 64-bit programs and shared objects of the machine EM_AARCH64."""


@pytest.fixture(scope="module")
def dist(tmp_path_factory):
    return build_dist(tmp_path_factory.mktemp("dist"), "--architectures=arm64")


@contextlib.contextmanager
def emulated(root, **shared):
    """Yield a function that runs a shell line in an ARM64 tree, with `shared` mounted in it."""
    qemu = sysroot.unpack(AMD64, "qemu-user-static", dependencies=False).root
    handler = f":arm64:M::{HEADER}:{MASK}:{qemu}/usr/bin/qemu-aarch64-static:F"
    setup = [f"cd {root}; mkdir -p handlers proc tmp; mount -t proc proc proc"]
    setup.append("mount -t binfmt_misc none handlers")
    setup.append(f"printf %s '{handler}' >handlers/register")
    for name, source in {"dev": "/dev", "sys": "/sys", **shared}.items():
        setup.append(f"mkdir -p {name}; mount --rbind {source} {name}")
    # qemu-user 7 keeps a record of every mapped page, so LMDB's map of 1 TiB would take minutes.
    limit = ("prlimit", f"--as={32 << 30}")
    environment = (*limit, "env", "-i", "HOME=/root", "PATH=/usr/sbin:/usr/bin:/sbin:/bin")
    with namespaces(["--user", "--pid"], "\n".join(setup)) as enter:
        yield lambda line: enter(*environment, "chroot", root, "sh", "-ec", line).stdout


@pytest.fixture
def debian(tmp_path):
    """An ARM64 tree with Debian's basic programs."""
    root = tmp_path / "root"
    run("cp", "-a", sysroot.unpack(ARM64, *DEBIAN).root, root)
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")
    (root / "var/lib/dpkg/status").touch()
    return root


def test_the_single_file_shares_data_with_an_x86_cluster_through_the_engine(dist, debian, cluster):
    client, metrics = cluster.join("arm"), f"127.0.0.1:{free_port()}"
    (cluster.mount / "x86").write_bytes(DATA)
    (debian / "sent").write_bytes(DATA[::-1])
    with emulated(debian, dist=dist, client=client) as arm:
        assert arm("uname -m") == "aarch64\n"
        arm(f"mkdir /mnt; /dist/cfs-linux-aarch64 mount --dir /client --metrics {metrics} /mnt")
        arm("cp /mnt/x86 /received; cp /sent /mnt/arm; sync /mnt/arm")
        assert (debian / "received").read_bytes() == DATA
        for work in ("fetched", "encrypted"):
            name = f"cfs_client_engine_{work}_bytes_total"
            until(lambda name=name: metric_value(metrics, name) > 1 << 20, seconds=60, what=name)
        cluster.kill("storage1")  # so that the parity which ARM64 has computed is needed
        assert (cluster.mount / "arm").read_bytes() == DATA[::-1]
        arm("QEMU_PAGESIZE=65536 /root/.cache/cfs/unpacked/*/bin/python -m cfs.fs.node.self_test")
    refused = run(dist / "cfs-linux-aarch64", env={"CFS_UNPACK_DIR": str(debian)}, check=False)
    assert "this file is for aarch64, not x86_64" in refused.stderr


@pytest.mark.parametrize(
    ("install", "remove"),
    [
        ("dpkg --force-depends --force-unsafe-io -i /dist/cfs_*_arm64.deb", "dpkg --purge cfs"),
        ("rpm --nodeps -i /dist/cfs-*.aarch64.rpm", "rpm -e cfs"),
    ],
    ids=["deb", "rpm"],
)
def test_a_package_installs_and_names_its_successor(dist, debian, install, remove):
    program = "from cfs.fs.node.release import *; print(package_name('1.0.0', installed_kind()))"
    expected = "cfs-1.0.0-1.aarch64.rpm" if "rpm" in install else "cfs_1.0.0_arm64.deb"
    with emulated(debian, dist=dist) as arm:
        arm(install)
        assert arm("cfs --version").startswith("cfs ")
        assert arm(f'/opt/cfs/current/bin/python -c "{program}"') == f"{expected}\n"
        arm(f"{remove}; test ! -e /opt/cfs")


def test_the_image_serves_s3(dist, tmp_path):
    root, address = tmp_path / "root", f"127.0.0.1:{free_port()}"
    root.mkdir()
    with tarfile.open(next(dist.glob("*-arm64.oci.tar"))) as archive:
        [manifest] = json.load(archive.extractfile("manifest.json"))
        config = json.load(archive.extractfile(manifest["Config"]))
        for layer in manifest["Layers"]:
            archive.extract(layer, tmp_path)
            run("tar", "--extract", "--no-same-owner", "--file", tmp_path / layer, "-C", root)
    assert config["architecture"] == "arm64"
    command = shlex.join(config["config"]["Entrypoint"] + config["config"]["Cmd"])
    with emulated(root) as arm:
        arm(command.replace(":9000", address).replace("--foreground", ""))
        key = json.loads((root / "var/lib/cfs/admin/s3-key.json").read_text())
        s3 = boto3.client(
            "s3",
            endpoint_url=key["address"],
            region_name="us-east-1",
            aws_access_key_id=key["access"],
            aws_secret_access_key=key["secret"],
        )
        s3.create_bucket(Bucket="bucket")
        s3.put_object(Bucket="bucket", Key="object", Body=DATA)
        assert s3.get_object(Bucket="bucket", Key="object")["Body"].read() == DATA
        assert arm("cfs down --state /var/lib/cfs") == "stopped gateway, storage1, meta1\n"
