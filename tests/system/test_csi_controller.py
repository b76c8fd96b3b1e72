"""The controller of the Kubernetes driver over its socket, checked through real mounts."""

import contextlib
import errno
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio

from cfs.core.api import methods as rpc
from cfs.core.errors import CfsError, Refused
from cfs.fs.csi import ids, methods
from cfs.fs.csi import messages as m
from cfs.fs.csi.link import Link
from cfs.fs.membership.directory import NodeDirectory
from cfs.net.grpc.status import Code, RpcError
from tests.grpc_client import Client
from tests.system.cluster import cfs, until
from tests.system.conftest import running

GROUPS = 16
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 2)
MIB = 1 << 20
SHARED = m.VolumeCapability(
    mount=m.MountVolume(), access_mode=m.AccessMode(m.Mode.MULTI_NODE_MULTI_WRITER)
)


def admin(cluster, *words, **options):
    return cfs(*words, "--dir", cluster.state / "admin", **options)


def new_token(cluster, name, *options):
    path = cluster.state.parent / f"{name}.token"
    path.write_text(
        admin(cluster, "node", "token", "--role", "provisioner", "--name", name, *options).stdout
    )
    return path


@contextlib.contextmanager
def controller(token):
    with tempfile.TemporaryDirectory() as short:
        socket = Path(short) / "csi.sock"
        command = ["serve", "csi", "--endpoint", f"unix://{socket}", "--token-file", token]
        with subprocess.Popen([sys.executable, "-m", "cfs.cli.main", *command]) as process:
            try:
                until(socket.exists, seconds=60, what="the controller listens")
                yield socket
            finally:
                process.terminate()
        assert (process.returncode, socket.exists()) == (0, False)


@pytest.fixture(scope="module")
def token(cluster):
    admin(cluster, "volume", "create", "apps", "--quota", "64M")
    return new_token(cluster, "k8s", "--volume", "default,apps")


@pytest.fixture(scope="module")
def socket(token):
    with controller(token) as path:
        yield path


@pytest.fixture
def csi(socket):
    with Client(socket) as client:
        yield client


def request(name, size=4 * MIB, source=None, **parameters):
    return m.CreateVolumeRequest(name, m.CapacityRange(size), (SHARED,), parameters, source)


def create(csi, *arguments, **parameters):
    return csi.call(methods.CREATE_VOLUME, request(*arguments, **parameters)).volume


def refusal(csi, *arguments, **parameters):
    return csi.status(methods.CREATE_VOLUME, request(*arguments, **parameters))


def files_of(mount, volume):
    return mount / ids.parse_volume(volume.volume_id).path.lstrip("/")


def condition(csi, volume):
    entry = csi.call(methods.CONTROLLER_GET_VOLUME, volume_id=volume.volume_id)
    return entry.status.volume_condition


def fill(path):
    with path.open("ab", buffering=0) as file, pytest.raises(OSError) as error:  # noqa: PT012
        for _ in range(1000):
            file.write(bytes(32 << 10))
    assert error.value.errno == errno.EDQUOT
    with path.open("ab") as file:
        os.fsync(file.fileno())
    return path.stat().st_size


def described(top):
    def facts(path):
        info = path.lstat()
        content = path.read_bytes() if path.is_file() else None
        return info.st_mode, info.st_uid, info.st_gid, info.st_nlink, content

    return {path.relative_to(top): facts(path) for path in (top, *top.rglob("*"))}


def test_a_claim_is_limited_expanded_copied_and_deleted(cluster, csi):
    assert csi.call(methods.GET_PLUGIN_INFO).name == "csi.cfs"
    labels = {"csi.storage.k8s.io/pvc/name": "db", "csi.storage.k8s.io/pvc/namespace": "shop"}
    volume = create(csi, "pvc-1", mode="2770", gid="77", **labels)
    assert volume == m.Volume(4 * MIB, "default:k8s/pvc-1")
    top = files_of(cluster.mount, volume)
    assert (top.stat().st_mode, top.stat().st_gid) == (0o42770, 77)
    (top / "a/b").mkdir(parents=True)
    (top / "a/b/file").write_bytes(b"before")
    os.chown(top / "a/b/file", 999, 998)
    os.link(top / "a/b/file", top / "link")
    (top / "symlink").symlink_to("missing")
    assert not condition(csi, volume).abnormal
    assert 4 * MIB - (64 << 10) < fill(top / "big") <= 4 * MIB
    assert "full" in condition(csi, volume).message

    before = described(top)
    take = m.CreateSnapshotRequest(volume.volume_id, "snapshot-1")
    snapshot = csi.call(methods.CREATE_SNAPSHOT, take).snapshot
    (top / "a/b/file").write_bytes(b"after!")
    ready = lambda: csi.call(methods.CREATE_SNAPSHOT, take).snapshot.ready_to_use  # noqa: E731
    until(ready, seconds=60, what="the snapshot is ready")
    from_snapshot = m.VolumeContentSource(snapshot=m.SnapshotSource(snapshot.snapshot_id))
    assert refusal(csi, "pvc-2", 4 * MIB, from_snapshot, volume="apps") == Code.INVALID_ARGUMENT
    restored = create(csi, "pvc-2", 4 * MIB, from_snapshot)
    assert restored.content_source == from_snapshot
    assert described(files_of(cluster.mount, restored)) == before
    assert fill(files_of(cluster.mount, restored) / "more") < 64 << 10

    for size in (6 * MIB, 5 * MIB):
        grow = m.ControllerExpandVolumeRequest(volume.volume_id, m.CapacityRange(size))
        assert csi.call(methods.CONTROLLER_EXPAND_VOLUME, grow).capacity_bytes == 6 * MIB
    assert os.statvfs(top).f_blocks * os.statvfs(top).f_frsize == 6 * MIB
    clone = create(csi, "pvc-3", 0, m.VolumeContentSource(volume=m.VolumeSource(volume.volume_id)))
    assert clone.capacity_bytes == 6 * MIB
    assert described(files_of(cluster.mount, clone)) == described(top)

    for gone in (volume, restored, clone) * 2:
        csi.call(methods.DELETE_VOLUME, volume_id=gone.volume_id)
    csi.call(methods.DELETE_SNAPSHOT, snapshot_id=snapshot.snapshot_id)
    area = cluster.mount / "kubernetes/k8s"
    until(lambda: len(list(area.glob("*/*"))) == 0, seconds=60, what="the trees are deleted")
    assert "pvc-" not in admin(cluster, "quota", "list").stdout
    assert "claim-copy" not in admin(cluster, "snapshot", "list").stdout
    trail = admin(cluster, "admin", "audit", "--after", 0, "--csv").stdout
    for word in (
        "claim_create",
        "shop/db",
        "claim_expand",
        "claim_snapshot_create",
        "claim_delete",
    ):
        assert word in trail


def test_racing_calls_create_one_claim_and_listings_page(socket, csi):
    def run(name):
        with Client(socket) as own:
            return create(own, name, volume="apps")

    names = [f"Größe {number}" for number in range(5)]
    with ThreadPoolExecutor(10) as pool:
        made = {volume.volume_id for volume in pool.map(run, names * 2)}
    assert len(made) == 5
    seen, token = [], ""
    for _ in range(3):
        page = csi.call(methods.LIST_VOLUMES, max_entries=2, starting_token=token)
        seen, token = seen + [entry.volume.volume_id for entry in page.entries], page.next_token
    assert (sorted(seen), token) == (sorted(made), "")
    assert csi.status(methods.LIST_VOLUMES, starting_token="x") == Code.ABORTED
    for other in ({"volume": "default"}, {"volume": "apps", "uid": "1"}):
        assert refusal(csi, names[0], **other) == Code.ALREADY_EXISTS
    assert refusal(csi, names[0], 5 * MIB, volume="apps") == Code.ALREADY_EXISTS
    free = csi.call(methods.GET_CAPACITY, parameters={"volume": "apps"}).available_capacity
    assert 63 * MIB < free <= 64 * MIB
    for volume_id in made:
        csi.call(methods.DELETE_VOLUME, volume_id=volume_id)


def test_invalid_requests_are_refused_with_a_reason(csi):
    with pytest.raises(RpcError, match="no parameter 'storageclass': use volume, storageClass"):
        create(csi, "bad", storageclass="fast")
    for parameters in (
        {"storageClass": "none"},
        {"mode": "999"},
        {"uid": "-1"},
        {"maxInodes": "0"},
    ):
        assert refusal(csi, "bad", **parameters) == Code.INVALID_ARGUMENT
    assert refusal(csi, "bad", volume="other") == Code.PERMISSION_DENIED
    assert refusal(csi, "bad", (1 << 63) - 1) == Code.OUT_OF_RANGE
    missing = m.VolumeContentSource(snapshot=m.SnapshotSource("default:k8s@none"))
    assert refusal(csi, "bad", MIB, missing) == Code.NOT_FOUND
    block = m.VolumeCapability(block=m.Empty(), access_mode=SHARED.access_mode)
    assert csi.status(methods.CREATE_VOLUME, name="bad", volume_capabilities=(block,)) == 3
    assert csi.status(methods.CONTROLLER_GET_VOLUME, volume_id="default:k8s/bad") == Code.NOT_FOUND
    for volume_id, code in {
        "nonsense": Code.OK,
        "default:/": Code.INVALID_ARGUMENT,
        "default:another/pvc-1": Code.FAILED_PRECONDITION,
        "other:k8s/pvc-1": Code.PERMISSION_DENIED,
    }.items():
        assert csi.status(methods.DELETE_VOLUME, volume_id=volume_id) == code


def test_a_provisioner_may_call_only_its_own_methods(token):
    allowed = {method.name for method in rpc.METHODS if "provisioner" in method.callers}
    assert allowed == {"root.map", "root.provision", "root.claims", "root.grant", "root.enrol_node"}
    with pytest.raises(Refused, match="may not call"):
        trio.run(Link(token).call, rpc.ROOT_KEYS, rpc.ROOT_KEYS.request())


def test_a_node_mounts_one_volume_and_an_enrolment_revokes_only_what_it_replaces(
    cluster, token, csi
):
    volume, base = create(csi, "pvc-node", volume="apps"), cluster.state

    def enrol(directory, volume="apps", replaces=""):
        serial = NodeDirectory(base / replaces).identity().subject.serial if replaces else 0
        link, path = Link(token), base / directory
        return trio.run(lambda: link.enrol(path, node="n1", volume=volume, replaces=serial)).name

    assert enrol("client-first") == "k8s/n1/apps"
    assert enrol("client-namesake") == "k8s/n1+2/apps"
    assert enrol("client-n1", replaces="client-first") == "k8s/n1/apps"
    assert enrol("client-late", replaces="client-first") == "k8s/n1+3/apps"
    assert "revoked" not in cfs("status", "--dir", base / "client-namesake", check=False).stderr
    assert "revoked" in cfs("status", "--dir", base / "client-first", check=False).stderr
    with pytest.raises(CfsError, match="may not use the volume 'other'"):
        enrol("client-other", "other")
    with cluster.mounted(cluster.mount.parent / "n1") as mount:
        (files_of(mount, volume) / "file").write_bytes(os.urandom(100_000))
        source = m.VolumeContentSource(volume=m.VolumeSource(volume.volume_id))
        clone = create(csi, "pvc-clone", 4 * MIB, source)
        assert described(files_of(mount, clone)) == described(files_of(mount, volume))
        assert [path.name for path in mount.iterdir()] == ["kubernetes"]
        assert fill(files_of(mount, volume) / "big") <= 4 * MIB


@pytest.fixture
def classed(tmp_path):
    """A cluster with the storage class `fast`, and a client of its controller."""
    options = ("--meta", 1, "--storage", 2, "--profile", "1+1", "--shards", 2, "--groups", GROUPS)
    with running(tmp_path / "classed", *options) as cluster:
        admin(cluster, "class", "create", "fast", "--disks", "any", "--profile", "1+1")
        with controller(new_token(cluster, "k8s")) as socket, Client(socket) as csi:
            yield cluster, csi


@pytest.mark.acceptance
def test_a_storage_class_chooses_the_class_and_limits_the_inodes(classed):
    cluster, csi = classed
    volume = create(csi, "pvc-fast", storageClass="fast", maxInodes="2")
    file = files_of(cluster.mount, volume) / "file"
    with file.open("wb") as output:
        output.write(os.urandom(MIB))
        os.fsync(output.fileno())
    segments = json.loads(admin(cluster, "explain", file, "--json").stdout)["segments"]
    assert {segment["storage_class"] for segment in segments} == {"fast"}
    with pytest.raises(OSError, match="quota"):
        file.with_name("another").touch()
    assert "limit of 2 inodes" in condition(csi, volume).message
    assert csi.call(methods.GET_CAPACITY, parameters={"storageClass": "fast"}).available_capacity

    admin(cluster, "quota", "remove", file.parent)
    assert "not enforced" in condition(csi, volume).message
    csi.call(
        methods.CONTROLLER_EXPAND_VOLUME,
        volume_id=volume.volume_id,
        capacity_range=m.CapacityRange(5 * MIB),
    )
    assert 4 * MIB < fill(file) <= 5 * MIB


@pytest.mark.acceptance
def test_a_token_is_replaced_under_a_running_controller_and_can_be_revoked(cluster):
    token = new_token(cluster, "lab", "--valid-hours", 24)
    assert "the token of provisioner lab is valid until" in json.dumps(cluster.status())
    joined = cfs(
        "node",
        "join",
        "--token-file",
        token,
        "--dir",
        token.parent / "x",
        "--name",
        "x",
        check=False,
    )
    assert "does not join a machine" in joined.stderr
    with controller(token) as socket, Client(socket) as csi:
        volume = create(csi, "pvc-1")
        admin(cluster, "cluster", "rotate-ca")
        assert "provisioner lab predates a rotation" in json.dumps(cluster.status())
        assert refusal(csi, "pvc-1") == Code.FAILED_PRECONDITION
        new_token(cluster, "lab")
        assert "provisioner lab" not in json.dumps(cluster.status())
        assert create(csi, "pvc-1") == volume
        node = cluster.state / "client-lab"
        trio.run(lambda: Link(token).enrol(node, node="n1", volume="default"))
        admin(cluster, "node", "lost", "lab")
        assert refusal(csi, "pvc-1") == Code.FAILED_PRECONDITION
        assert "revoked" in cfs("status", "--dir", node, check=False).stderr
