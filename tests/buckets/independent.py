"""Runs the independent S3 servers SeaweedFS and MinIO, on loopback and without telemetry."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from cfs.cli.commands.up import free_port
from cfs.core.errors import CfsError
from cfs.fs.bucket.client import Retries
from tests.buckets.service import Service

WEED = Path(sys.executable).with_name("weed")
MINIO = WEED.with_name("minio")
MINIO_OFFLINE = {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off", "MINIO_CALLHOME_ENABLE": "off"}
START_S = 180


@contextlib.contextmanager
def seaweedfs(directory: Path) -> Iterator[Service]:
    """Serve one empty bucket from a new directory. Signatures are checked."""
    if not WEED.exists():
        pytest.skip("SeaweedFS is missing: run make seaweedfs")
    directory.mkdir(parents=True)
    ports = seaweedfs_ports()
    service = Service(f"http://127.0.0.1:{ports['s3.port']}")
    key = {"accessKey": service.key_id, "secretKey": service.secret}
    user = {"name": "test", "credentials": [key], "actions": ["Admin", "Read", "Write", "List"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [user]}))
    with _running(seaweedfs_command(ports), directory, service):
        yield service


@contextlib.contextmanager
def minio(directory: Path, drives: int = 1, **variables: str) -> Iterator[Service]:
    """Like `seaweedfs`, with MinIO."""
    if not MINIO.exists():
        pytest.skip("MinIO is missing: run make minio")
    address = f"127.0.0.1:{free_port()}"
    service = Service(f"http://{address}")
    names = [f"drive{number}" for number in range(drives)]
    for name in names:
        (directory / name / service.bucket).mkdir(parents=True)
    with _running(
        [MINIO, "server", "--quiet", "--address", address, *names],
        directory,
        service,
        MINIO_ROOT_USER=service.key_id,
        MINIO_ROOT_PASSWORD=service.secret,
        **MINIO_OFFLINE,
        **variables,
    ):
        yield service


@contextlib.contextmanager
def _running(command: list, directory: Path, service: Service, **variables: str) -> Iterator[None]:
    log, environment = directory / "server.log", {"HOME": str(directory), **variables}
    with (
        log.open("wb") as output,
        subprocess.Popen(
            command, cwd=directory, stdout=output, stderr=output, env=environment
        ) as process,
    ):
        try:
            _wait_until_writable(service, process, log)
            yield
        finally:
            process.kill()


def seaweedfs_command(ports: dict[str, int]) -> list:
    """Return the command for a server in the working directory, with the users of `s3.json`."""
    return [
        WEED,
        "-logtostderr",
        "server",
        "-dir=.",
        "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1",
        "-master.telemetry=false",
        "-master.telemetry.url=",
        "-master.peers=none",
        "-master.volumeSizeLimitMB=1024",
        "-volume.max=64",
        "-s3",
        "-s3.config=s3.json",
        "-s3.port.iceberg=0",
        "-filer.localSocket=filer.sock",
        "-s3.localSocket=s3.sock",
        *(f"-{name}={port}" for name, port in ports.items()),
    ]


def seaweedfs_ports() -> dict[str, int]:
    servers = ("master", "volume", "filer", "s3")
    return {f"{server}.{port}": free_port() for server in servers for port in ("port", "port.grpc")}


def _wait_until_writable(service: Service, process: subprocess.Popen, log: Path) -> None:
    client = service.client(retries=Retries(attempts=1, request_s=30))
    deadline = time.monotonic() + START_S
    while process.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(CfsError):
            client.put("ready", bytes(4096))  # on SeaweedFS, this also creates the bucket
            client.delete(["ready"])
            return
        time.sleep(0.2)
    pytest.fail(f"{process.args[0]} did not start:\n{log.read_text()[-3000:]}")
