"""S3, NFS and the Python API write and read through the native engine."""

import random
import re

import pytest

import cfs
from cfs.fs.data.native_reader import NativeReader
from cfs.net import native
from tests.system import nfs_wire as rpc
from tests.system.cluster import until
from tests.system.test_native_reads import NATIVE_BYTES, metric
from tests.system.test_s3 import client

pytestmark = pytest.mark.acceptance

GROUPS = 16
OPTIONS = ("--nfs", "--metrics", "--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1)
ENCRYPTED = "cfs_client_engine_encrypted_bytes_total"
SIZE, BLOCK = 4 << 20, 1 << 19
RANDOM = random.Random(1)


@pytest.fixture(scope="module")
def endpoints(cluster):
    return cluster.up(*OPTIONS).stdout


@pytest.fixture(scope="module")
def other(cluster):
    """A mount in another process, so that no data is cached by the client under test."""
    with cluster.mounted(cluster.mount.parent / "other") as mount:
        yield mount


def check(path, write, read, count):
    """Verify a write and a read of `path`, and that the engine's counters cover both."""
    data, before = RANDOM.randbytes(SIZE), count(ENCRYPTED)
    write(data)
    assert path.read_bytes() == data
    assert count(ENCRYPTED) >= before + SIZE

    def reads_natively():  # on a stalled machine the engine falls back for a while
        data, before = RANDOM.randbytes(SIZE), count(NATIVE_BYTES)
        path.write_bytes(data)
        assert read() == data
        return count(NATIVE_BYTES) >= before + SIZE

    until(reads_natively, seconds=120, what="the engine serves no reads")


def test_s3(cluster, endpoints, other):
    pattern = r"s3: +(?P<address>\S+)  access key (?P<access>\S+)  secret key (?P<secret>\S+)"
    s3 = client(re.search(pattern, endpoints))
    s3.create_bucket(Bucket="bucket")
    check(
        other / "bucket/key",
        lambda data: s3.put_object(Bucket="bucket", Key="key", Body=data),
        lambda: s3.get_object(Bucket="bucket", Key="key")["Body"].read(SIZE + 1),
        lambda name: metric(cluster, name),
    )


def test_nfs(cluster, endpoints, other):
    (other / "nfs").touch()
    with rpc.Wire("127.0.0.1", int(re.search(r",port=(\d+)", endpoints)[1])) as wire:
        file, offsets = wire.lookup(wire.mount("/"), b"nfs"), range(0, SIZE, BLOCK)

        def write(data):
            for at in offsets:
                block = data[at : at + BLOCK]
                assert wire.status(rpc.WRITE, file, 0, at, BLOCK, 0, block, uid=0) == 0

        def read():
            replies = (wire.call(rpc.NFS, rpc.READ, file, 0, at, BLOCK) for at in offsets)
            return b"".join(reply[-BLOCK:] for reply in replies)

        check(other / "nfs", write, read, lambda name: metric(cluster, name, "gateway"))


def test_python_api(cluster, other, monkeypatch):
    fetched, native_read = [], NativeReader.read

    async def counted(reader, parts):
        plains = await native_read(reader, parts)
        fetched.extend(map(len, plains or ()))
        return plains

    def write(data):
        with api.open("/api", "wb") as file:
            file.write(data)

    def read():
        with api.open("/api", "rb") as file:
            return file.read()

    monkeypatch.setattr(NativeReader, "read", counted)
    counters = {ENCRYPTED: native.encrypted_bytes, NATIVE_BYTES: lambda: sum(fetched)}
    with cfs.connect(cluster.state / "client") as api:
        check(other / "api", write, read, lambda name: counters[name]())
