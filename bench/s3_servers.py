"""Starts and stops the S3 servers that `bench.s3` compares.

`start` begins with empty disks, and returns two empty buckets: one with an administrator's key,
and one with an ordinary user's. `restart` keeps the data, and `stop` deletes it.
"""

from __future__ import annotations

import ctypes
import fcntl
import json
import os
import secrets
import shutil
import socket
import struct
import subprocess
import sys
from pathlib import Path

from bench.mounts import Cfs, Checkout, SystemFailedError, end, run, until
from bench.s3_client import HOST, REGION, Bucket, send
from cfs.cli.commands.up import free_port
from cfs.fs.console import launcher
from cfs.fs.node import processes
from tests.buckets.independent import MINIO_OFFLINE, seaweedfs_command, seaweedfs_ports
from tests.upgrade.software import PREVIOUS, RELEASED

BIN = Path(sys.executable).parent
BUCKETS = ("of-admin", "of-user")
UID = 1001
START_S = 120
CLONE_NEWNET, SIOCSIFFLAGS, IFF_UP = 0x40000000, 0x8914, 1


def leave_network():
    """Move this process and its future children to a network namespace that has only loopback."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        reason = os.strerror(ctypes.get_errno())
        sys.exit(f"cannot create a network namespace ({reason}): run the benchmark as root")
    with socket.socket() as handle:
        fcntl.ioctl(handle, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))


def server(name, state):
    """Return a server to compare: `cfs`, the last `release`, a peer, a commit or a checkout."""
    directory = state.absolute() / "bench" / "s3"
    if name in PEERS:
        return PEERS[name](directory)
    mount = directory / "mnt"
    if name == "cfs":
        return CfsServer(directory, Cfs(state, mount))
    cluster = Checkout(state, mount, PREVIOUS[RELEASED] if name == "release" else name)
    if name == "release":
        cluster.label = f"CFS {cluster.version().split()[1]}"
    return CfsServer(directory, cluster)


def wait_for(request):
    """Repeat a request until a starting server accepts it."""
    failure = None

    def accepted():
        nonlocal failure
        try:
            send([request])
        except (SystemFailedError, OSError) as error:
            failure = error
            return False
        return True

    try:
        until(accepted, "the server was not ready", START_S)
    except SystemFailedError as error:
        raise SystemFailedError(f"{error}: {failure}") from None


def _new_disks(directory, count):
    disks = [directory / f"disk{number}" for number in range(count)]
    for disk in disks:
        disk.mkdir(parents=True)
    return disks


class CfsServer:
    """The cluster of `cfs up` on one machine: three disks with 2+1, and one node of each role."""

    def __init__(self, directory, cluster):
        self._directory, self._cluster = directory, cluster
        self.label, self.version = cluster.label, cluster.version

    def start(self):
        port = free_port()
        disks = (f"--disk={disk}" for disk in _new_disks(self._directory, 3))
        self._cluster.options = ("--s3", f"{HOST}:{port}", *disks)
        self._cluster.start()
        buckets = []
        for name, uid in zip(BUCKETS, (0, UID), strict=True):
            key = json.loads(self._s3("key", "create", "--user", uid, "--json"))
            self._s3("bucket", "create", name, "--user", uid)
            buckets.append(Bucket(port, name, key["access"], key["secret"]))
        return buckets

    def restart(self):
        run(*self._cluster.command, "down", "--state", self._cluster.state, timeout_s=180)
        self._cluster.start()

    def stop(self):
        self._cluster.stop()
        shutil.rmtree(self._directory, ignore_errors=True)

    def pids(self):
        console = processes.running(launcher.run_directory(self._cluster.state / "admin"))
        return [*self._cluster.pids().values(), *filter(None, [console])]

    def _s3(self, *words):
        return run(*self._cluster.command, "s3", *words, "--dir", self._cluster.state / "admin")


class Peer:
    """Another S3 server, which is one process.

    A subclass writes its configuration in `_configure`, which returns the command and its
    environment, and creates the keys and buckets in `_populate`.
    """

    label: str
    programs: tuple[str, ...]

    def __init__(self, directory):
        for program in self.programs:
            if not (BIN / program).exists():
                sys.exit(f"{BIN / program} is missing: run make {self.label.lower()}")
        self._directory, self._program = directory, BIN / self.programs[0]
        self._process = self._command = None

    def start(self):
        port = free_port()
        # Garage accepts only keys of this form.
        buckets = [
            Bucket(port, name, f"GK{secrets.token_hex(12)}", secrets.token_hex(32))
            for name in BUCKETS
        ]
        self._command = self._configure(*buckets)
        self._spawn()
        try:
            self._populate(*buckets)
        except SystemFailedError as error:
            log = (self._directory / "output").read_text(errors="replace")
            raise SystemFailedError(f"{error}\n{log[-2000:]}") from None
        return buckets

    def restart(self):
        self._end(START_S)
        self._spawn()

    def stop(self):
        self._end(0)
        shutil.rmtree(self._directory, ignore_errors=True)

    def pids(self):
        return [self._process.pid]

    def version(self):
        return run(self._program, "--version").partition("\n")[0]

    def _spawn(self):
        words, variables = self._command
        with (self._directory / "output").open("ab") as output:
            self._process = subprocess.Popen(
                words,
                cwd=self._directory,
                env={"HOME": str(self._directory), **variables},
                stdout=output,
                stderr=output,
            )

    def _end(self, grace_s):
        if self._process is not None:
            end({self._process.pid}, grace_s)
            self._process.wait()
            self._process = None

    def _populate(self, admin, user):
        for bucket in (admin, user):
            wait_for(Bucket(admin.port, bucket.name, admin.access, admin.secret).request("PUT"))


class Minio(Peer):
    """MinIO on four drives, with its default of 2+2."""

    label, programs = "MinIO", ("minio", "mc")

    def _configure(self, admin, _user):
        words = [self._program, "server", "--quiet", "--address", f"{HOST}:{admin.port}"]
        return [*words, *_new_disks(self._directory, 4)], MINIO_OFFLINE | {
            "MINIO_ROOT_USER": admin.access,
            "MINIO_ROOT_PASSWORD": admin.secret,
            # By default, MinIO does not use directories of the root file system as drives.
            "MINIO_ROOTDRIVE_THRESHOLD_SIZE": "1MiB",
        }

    def _populate(self, admin, user):
        super()._populate(admin, user)
        alias = f"MC_HOST_bench=http://{admin.access}:{admin.secret}@{HOST}:{admin.port}"
        mc = ("env", "-i", alias, f"HOME={self._directory}", BIN / "mc", "admin")
        run(*mc, "user", "add", "bench", user.access, user.secret)
        run(*mc, "policy", "attach", "bench", "readwrite", "--user", user.access)


class SeaweedFs(Peer):
    """SeaweedFS with its defaults: one copy, and no sync."""

    label, programs = "SeaweedFS", ("weed",)

    def version(self):
        return run(self._program, "version").partition("\n")[0]

    def _configure(self, admin, user):
        rights = {admin: ["Admin"], user: [f"{right}:{user.name}" for right in ("Read", "Write")]}
        identities = [
            {
                "name": bucket.name,
                "credentials": [{"accessKey": bucket.access, "secretKey": bucket.secret}],
                "actions": actions,
            }
            for bucket, actions in rights.items()
        ]
        self._directory.mkdir(parents=True)
        (self._directory / "s3.json").write_text(json.dumps({"identities": identities}))
        ports = seaweedfs_ports() | {"s3.port": admin.port}
        return [*seaweedfs_command(ports), "-volume.preStopSeconds=0"], {}


class Garage(Peer):
    """One Garage node with its defaults: one copy, and no sync. All of its keys are ordinary."""

    label, programs = "Garage", ("garage",)

    def version(self):
        return super().version().partition(" [")[0]

    def _configure(self, admin, _user):
        (disk,), rpc = _new_disks(self._directory, 1), f"{HOST}:{free_port()}"
        settings = {
            "metadata_dir": str(self._directory / "metadata"),
            "data_dir": str(disk),
            "replication_factor": 1,
            "rpc_bind_addr": rpc,
            "rpc_public_addr": rpc,
            "rpc_secret": secrets.token_hex(32),
            "s3_api.api_bind_addr": f"{HOST}:{admin.port}",
            "s3_api.s3_region": REGION,
        }
        lines = (f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
        (self._directory / "garage.toml").write_text("".join(lines))
        return [*self._garage, "server"], {"RUST_LOG": "warn"}

    def _populate(self, admin, user):
        garage = self._garage
        until(lambda: HOST in run(*garage, "status", check=False), "Garage did not start", START_S)
        node = run(*garage, "node", "id", "--quiet").partition("@")[0]
        run(*garage, "layout", "assign", "--zone", "bench", "--capacity", "100G", node)
        run(*garage, "layout", "apply", "--version", 1)
        for bucket in (admin, user):
            run(*garage, "key", "import", "--yes", bucket.access, bucket.secret)
            run(*garage, "bucket", "create", bucket.name)
            rights = ("--read", "--write", "--key", bucket.access)
            run(*garage, "bucket", "allow", *rights, bucket.name)

    @property
    def _garage(self):
        return self._program, "--config", self._directory / "garage.toml"


PEERS = {peer.label.lower(): peer for peer in (Minio, SeaweedFs, Garage)}
