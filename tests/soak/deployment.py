"""The chaos tests' cluster, with gateways, a tenant, a second site and every feature turned on.

a, b, c  a metadata node and a storage node each
d, e     mounts
f, g     gateways for S3, NFS and SMB, which share two service addresses
h        the administrator's machine: the console, an S3 service, and the gateways' clients
t        a tenant's mount of the volume
x        the second site: a metadata node, a storage node and a mount
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from tests.buckets.service import Service
from tests.chaos.cluster import META_PORT, STORAGE_PORT, Cluster
from tests.chaos.machines import Client, Process
from tests.chaos.wires import sh
from tests.soak.verdict import DISK_CACHE_BYTES
from tests.system.cluster import run, until
from tests.system.console import Api
from tests.system.samba import PASSWORD, USERS, remove_runtime
from tests.system.warm import Warm

GATEWAYS = ("f", "g")
SERVICE_ADDRESSES = ("10.199.0.100", "10.199.0.101")
METRICS_PORTS = {"meta": 9101, "storage": 9102, "client": 9103, "gateway": 9104}
CONSOLE = "127.0.0.1:7480"
BUCKET_PORT = 9000
BACKUPS = "s3://bucket/backups"
SNAPSHOTS_KEPT, BACKUPS_KEPT, TRASH_S = 3, 2, 120
QUOTA_BYTES = 256 << 20
TENANT_BYTES_PER_S = 1 << 20
SCRUB_DAYS = 0.01
LEFT_OUT = (
    "failover",
    "restores of backups",
    "metadata backups",
    "key rotate --reseal (refused with a second site)",
    "CA rotation",
    "shard processes",
    "changes of nodes and shards",
    "S3 versions and lifecycle rules",
    "NFS locks",
    "Active Directory",
    "RDMA",
    "Kubernetes",
)


class Deployment(Cluster):
    """All machines of a soak test."""

    machines = (*Cluster.machines, *GATEWAYS, "h", "t", "x")

    def __init__(self, program: tuple[str, ...], log_directory: Path) -> None:
        super().__init__(program=program, log_directory=log_directory)
        self.base.chmod(0o755)
        self.metrics: dict[str, str] = {}
        """The address of each member's metrics."""
        self.directories: dict[str, Path] = {}
        self._warm: Warm | None = None

    def admin(self, *words: object, site: str = "admin", text: str | None = None) -> str:
        """Run a command as the administrator of a site, with `text` as its input."""
        command = (*self.wires.inside("h"), *self.program, *words, "--dir", self.base / site)
        return run(*command, input=text, timeout=300).stdout

    def query(self, *words: object) -> Any:
        """Run an administrator's command, and return its last JSON answer."""
        output = self.admin(*words, "--json")
        try:
            return json.loads(output)
        except ValueError:
            return json.loads(output.splitlines()[-1])

    def api(self, route: str, **query: object) -> Any:
        """Ask the console."""
        with self.wires.entered("h"):
            return self._api.get(route, **query)

    def status(self) -> dict[str, Any]:
        """Run this tree's `cfs status` in a fork server, because it is polled."""
        if self._warm is None:
            with self.wires.entered("h"):
                self._warm = Warm()
        done = self._warm.run(["status", "--json", "--dir", str(self.base / "admin")], timeout=180)
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    def processes(self) -> dict[str, Process]:
        mounts = (self.tenant, self.secondary)
        return super().processes() | {f"{client.name} mount": client.process for client in mounts}

    def remove(self) -> None:
        try:
            super().remove()
        finally:
            for name in GATEWAYS:
                remove_runtime(self.base / f"{name}-gateway")

    def _configure(self, machine: str, role: str, directory: Path) -> None:
        name = f"{machine} {role}"
        self.directories[name] = directory
        self.metrics[name] = f"{self.wires.address[machine]}:{METRICS_PORTS[role]}"
        _set(directory, "metrics", listen=self.metrics[name])
        if role in ("meta", "storage"):
            _set(directory, role, scrub_days=SCRUB_DAYS)
        else:  # small caches are full early, so that later growth is a leak
            _set(directory, "client", cache_bytes="2M", disk_cache_dir="cache")
            _set(directory, "client", disk_cache_bytes=DISK_CACHE_BYTES)

    def _make(self) -> None:
        super()._make()
        self._serve("h console", "console", "--dir", self.base / "admin", "--listen", CONSOLE)
        self._start_bucket()
        self.admin("admin", "upgrade", "finish")
        token = self.admin("admin", "token", "create", "soak", "--role", "administrator")
        self._api = Api(f"http://{CONSOLE}", token.strip())
        top = self.clients[0].mount
        for name in ("home", "gateways", "archive", "limited", "operator"):
            (top / name).mkdir()
            (top / name).chmod(0o777)
        self._start_secondary()
        self._start_gateways(top / "gateways")
        self._start_tenant()
        self._turn_features_on(top)
        self.secondary = self._mount("x", self._enrol("x", "client", site="x-admin"))
        self.settle(300)

    def _serve(self, name: str, *words: object) -> None:
        self._start(name, *self.program, "serve", *words)

    def _start(self, name: str, *command: object) -> None:
        log = self.base / f"{name.replace(' ', '-')}.log"
        process = Process(self.wires, name.split(maxsplit=1)[0], log, *command)
        process.start()
        self.services[name] = process

    def _enrol(
        self, machine: str, role: str, *more: object, site: str = "admin", volume: str = ""
    ) -> Path:
        scope = ("--volume", volume) if volume else ()
        token = self.admin("node", "token", "--role", role, *scope, site=site).strip()
        directory = self.base / f"{machine}-{role}"
        names = ("--dir", directory, "--name", directory.name)
        self.cfs(machine, "node", "join", "--token", token, *names, *more)
        self._configure(machine, role, directory)
        return directory

    def _mount(self, machine: str, directory: Path) -> Client:
        client = Client(self.wires, machine, self.base, self.program)
        assert client.directory == directory
        client.start(180)
        return client

    def _start_bucket(self) -> None:
        host, objects = self.wires.address["h"], self.base / "objects"
        (objects / "bucket").mkdir(parents=True)
        self.directories["h bucket"] = objects / "bucket"
        server = (sys.executable, "-m", "localbucket", objects)
        self._start("h bucket", *server, "--host", host, "--port", BUCKET_PORT)
        self.bucket_options = Service(f"http://{host}:{BUCKET_PORT}").options(self.base)

    def _start_secondary(self) -> None:
        invitation, meta = self.base / "invitation", self.base / "x-meta"
        invitation.write_text(self.admin("site", "invite", "second"))
        host = ("--host", self.wires.address["x"])
        self.cfs(
            "x",
            *("cluster", "init", "--name", "second", "--follow", invitation, "--node", "x"),
            *("--dir", meta, "--admin", self.base / "x-admin", *host, "--port", META_PORT),
            *("--profile", "1+0", "--groups", 16),
        )
        self._configure("x", "meta", meta)
        self._serve("x meta", "meta", "--dir", meta)
        self._await_listener("x", META_PORT)
        storage = self._enrol("x", "storage", *host, "--port", STORAGE_PORT, site="x-admin")
        self._serve("x storage", "storage", "--dir", storage)

    def _start_gateways(self, shared: Path) -> None:
        for name in GATEWAYS:
            protocols = ("--s3=:9000", "--nfs", "--smb")
            self._serve(
                f"{name} gateway", "gateway", "--dir", self._enrol(name, "gateway"), *protocols
            )
        for address in SERVICE_ADDRESSES:
            self.admin("gateway", "address", "add", address)
        self.admin("nfs", "export", "add", shared, "--to", self.wires.address["h"])
        self.admin("smb", "share", "add", shared.name, shared)
        self.s3_keys = {}
        for user, uid in USERS.items():
            self.admin("smb", "user", "add", user, "--user", uid, "--password-stdin", text=PASSWORD)
            self.s3_keys[uid] = self.query("s3", "key", "create", "--user", uid)

    def _start_tenant(self) -> None:
        space = ("--quota", QUOTA_BYTES, "--inodes", 10_000, "--stored", "1G")
        rates = ("--operations", 100, "--bandwidth", TENANT_BYTES_PER_S)
        self.admin("volume", "create", "tenant", *space, *rates)
        self.tenant = self._mount("t", self._enrol("t", "client", volume="tenant"))

    def _turn_features_on(self, top: Path) -> None:
        keep = ("--keep", f"minutely={SNAPSHOTS_KEPT}")
        self.admin("snapshot", "schedule", *keep, top / "home")
        self.admin("snapshot", "schedule", *keep, "--volume", "tenant")
        self.admin("trash", "keep", f"{TRASH_S}s")
        self.admin("quota", "set", top / "home", "--bytes", "1G", "--inodes", 100_000)
        self.admin("quota", "set", top / "limited", "--bytes", QUOTA_BYTES)
        self.admin("quota", "set", "--user", USERS["ann"], "--bytes", "1G")
        for server in self.servers:
            self.admin(
                "class", "label", f"{server.name}-disk", "hdd", "--disk", server.disk / "data"
            )
        self.admin("class", "create", "mirror", "--disks", "hdd", "--profile", "1+2")
        self.admin("class", "assign", top / "archive", "mirror")
        self.admin("tier", "add", "s3://bucket/tier", "--after", "3m", *self.bucket_options)
        self.admin(
            *("backup", "schedule", BACKUPS, "--every", "3m", "--keep", f"last={BACKUPS_KEPT}"),
            *("--full-every", "9m", "--verify-every", "10m", "--max-age", "15m"),
            *self.bucket_options,
        )
        until(lambda: self.api("/site")["recovery_point_ms"], seconds=300, what="a recovery point")
        self.admin("snapshot", "schedule", *keep, site="x-admin")
        sh(*self.program, "sync", top)


def _set(directory: Path, section: str, **keys: object) -> None:
    """Add keys to a section of a member's `cfs.toml`."""
    file, header = directory / "cfs.toml", f"\n[{section}]\n"
    text = file.read_text()
    if header not in text:
        text += header
    lines = "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())
    file.write_text(text.replace(header, header + lines))
