"""An S3 gateway on a loopback port, backed by an in-memory cluster, for real clients."""

from __future__ import annotations

import contextlib
import itertools
import stat
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from unittest import mock

import boto3
import pytest
import trio
from botocore.config import Config
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.annex import ANNEX
from cfs.core.api.cluster import Role
from cfs.core.api.s3 import Access, Bucket, Key
from cfs.core.api.volumes import DIRECTORY, WHOLE_CLUSTER, Limits, Phase, Volume, Volumes
from cfs.core.ids import ALL_VOLUMES, ROOT_INO, first_key_version
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.api.minio_paths import Ability, Diagnosis
from cfs.fs.gateway.s3.auth.access import AccessTable
from cfs.fs.gateway.s3.gateway import Gateway, refuse
from cfs.fs.gateway.s3.protocol.hosts import Hosts
from cfs.fs.gateway.served_volumes import ServedVolumes
from cfs.net.http import connection
from cfs.net.http.service import Service
from cfs.net.system import SystemClock, SystemEntropy, TrioThreads
from tests.unit.fs.client.world import World, open_world

ROOT = Key(access="ROOT", secret="root's secret", user="root", uid=0, gid=0)
ANN = Key(access="ANN", secret="ann's secret", user="ann", uid=1001, gid=1001)
BOB = Key(access="BOB", secret="bob's secret", user="bob", uid=1002, gid=1002)
CYD = Key(access="CYD", secret="cyd's secret", user="cyd", uid=1003, gid=1003, groups=(1001,))
GUEST = Key(
    access="GUEST",
    secret="guest",
    user="root",
    uid=0,
    gid=0,
    grants={"shown": "read", "inbox": "write"},
)
BUCKETS = (Bucket(name="open", public=True), Bucket(name="deep", path="/home/deep"))
ORIGINS = ("https://*.everywhere.example",)
NUMBERS = itertools.count(1)
"""A counter that gives each test S3 bucket a unique name.

It is not in `conftest`, which is imported under two names.
"""
BOTH_LAYOUTS = pytest.mark.parametrize(
    "served",
    [
        pytest.param(1, id="dot-s3", marks=[pytest.mark.acceptance, pytest.mark.old_level]),
        pytest.param(levels.newest(), id="annexes"),
    ],
    indirect=True,
    scope="module",
)
"""Runs a test with both the old and the new storage layout of the S3 gateway's internal files.

The old layout (`.s3`) is that of the feature levels below 4.
"""


def at_level(level: int) -> pytest.MarkDecorator:
    """Run a test of an old feature level with a gateway of its own."""
    parameter = pytest.param(level, marks=pytest.mark.old_level)
    return pytest.mark.parametrize("served", [parameter], indirect=True, scope="module")


class Served:
    """A running test gateway, plus a second file system client that stands in for a mount."""

    def __init__(
        self, level: int, table: Access | None = None, volumes: dict[str, Limits] | None = None
    ) -> None:
        self._limits = volumes or {}
        """The limits of the volumes to create, which are numbered from 1."""
        self.level = level
        self._table = table
        self.world: World
        self.port = self._second_port = 0
        self.diagnoses: dict[tuple[Ability, bool], Diagnosis] = {}
        self.files: Files
        self.gateway: Gateway
        self._token: trio.lowlevel.TrioToken
        self._ended = trio.Event()
        self._ready = threading.Event()
        self._thread = threading.Thread(target=trio.run, args=(self._run,), daemon=True)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def client(self, key: Key = ROOT, url: str = "", **config):
        config = {"retries": {"total_max_attempts": 1}, "s3": {"addressing_style": "path"}} | config
        return boto3.client(
            "s3",
            endpoint_url=url or self.url,
            region_name="us-east-1",
            config=Config(**config),
            aws_access_key_id=key.access,
            aws_secret_access_key=key.secret,
        )

    def do(self, function, *arguments):
        """Call an async function in the test S3 gateway's event loop, from another thread."""
        return trio.from_thread.run(function, *arguments, trio_token=self._token)

    def second_url(self) -> str:
        """Return the address of a second gateway, which the first call starts."""
        self._second_port = self._second_port or self.do(self._start_gateway, "second")[1]
        return f"http://127.0.0.1:{self._second_port}"

    def hidden(self, bucket: str, *names: bytes) -> int:
        """Return the inode at a path in a bucket's annex, which only the gateway can see."""
        files = self.world.clients["gateway"]
        ino = self.do(files.walk, f"/{bucket}").ino
        for name in (ANNEX, *names):
            ino = self.do(files.lookup, ino, name).ino
        return ino

    def raise_level(self, level: int) -> None:
        """Raise the feature level of the cluster and all its clients."""
        self.level, self.world.map = level, replace(self.world.map, level=level)
        for files in self.world.clients.values():
            files.client.router._view.map = self.world.map

    async def _run(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        async with open_world(SystemClock(), self.level) as world, trio.open_nursery() as nursery:
            self.world, self._nursery = world, nursery
            self._keys = AccessTable(self._access, volumes=await self._make_volumes())
            await nursery.start(self._keys.run)
            self.gateway, self.port = await self._start_gateway("gateway")
            self.files = await world.client("mount")
            self._ready.set()
            await self._ended.wait()
            nursery.cancel_scope.cancel()

    async def _start_gateway(self, name: str) -> tuple[Gateway, int]:
        gateway = Gateway(
            files=await self.world.client(name),
            access=self._keys,
            clock=SystemClock(),
            threads=TrioThreads(),
            entropy=SystemEntropy(),
            hosts=Hosts(["S3.example"]),
            diagnose=self._diagnose,
        )
        service = Service(gateway.answer, name="s3", refuse=refuse)
        await self._nursery.start(service.run, "127.0.0.1", 0)
        return gateway, service.addresses[0][1]

    async def _make_volumes(self) -> ServedVolumes:
        """Create the volumes, which hold only small files, and let every client reach them."""
        if not self._limits:
            return ServedVolumes()
        world, mode, inline = self.world, stat.S_IFDIR | 0o755, self.world.data.inline
        world.map, world.scope = replace(world.map, volume_epoch=1), WHOLE_CLUSTER
        world.data.inline = lambda at, data, volume=0: replace(
            inline(at, data), key_version=first_key_version(volume)
        )
        maker = await world.client("maker", role=Role.META)
        top, made = await maker.make_volume_root(ROOT_INO, DIRECTORY, mode, ALL_VOLUMES), []
        for number, (name, limits) in enumerate(self._limits.items(), 1):
            root = (await maker.make_volume_root(top.ino, name.encode(), mode, number)).ino
            made.append(
                Volume(
                    number=number,
                    name=name,
                    phase=Phase.READY,
                    created_ms=0,
                    root=root,
                    limits=limits,
                )
            )

        async def fetch() -> Volumes:
            return Volumes(epoch=1, volumes=tuple(made))

        return ServedVolumes(fetch)

    async def _diagnose(self, ability: Ability, leaving: bool) -> Diagnosis:  # noqa: FBT001
        return self.diagnoses.get((ability, leaving), Diagnosis())

    async def _access(self) -> Access:
        return self._table or Access(
            keys=(ROOT, ANN, BOB, CYD, GUEST), buckets=BUCKETS, origins=ORIGINS
        )


@contextlib.contextmanager
def serve(
    level: int = levels.newest(),
    table: Access | None = None,
    volumes: dict[str, Limits] | None = None,
) -> Iterator[Served]:
    connection.LOG = mock.Mock()  # another thread's lines would land between those of pytest
    served = Served(level, table, volumes)
    served._thread.start()
    assert served._ready.wait(20)
    yield served
    trio.from_thread.run_sync(served._ended.set, trio_token=served._token)
    served._thread.join(20)


def http_request(url, method="GET", body=None, headers=None):
    """Send a plain HTTP request; return the status, body and headers."""
    headers = {"Content-Type": ""} | (headers or {})
    request = urllib.request.Request(url, data=body, method=method, headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=10) as answer:
            return answer.status, answer.read(), answer.headers
    except urllib.error.HTTPError as error:
        return error.code, error.read(), error.headers
