"""Operator actions and background load for the repair and rebalance tests."""

import contextlib
import hashlib
import json
import os
import random
import threading

from cfs.cli.commands.up import free_port
from cfs.fs.node import processes
from tests.system.cluster import cfs, until


def admin(cluster, *args, **options):
    """Run `cfs admin ...` as the administrator."""
    return cfs("admin", *args, "--dir", cluster.state / "admin", **options)


def jobs(cluster, kind=""):
    """Return the jobs, oldest first; empty if the query fails, as during an election."""
    done = admin(cluster, "jobs", "--json", "--all", check=False)
    rows = json.loads(done.stdout) if done.returncode == 0 else []
    return [j for j in rows if kind in ("", j["kind"])]


def nodes(cluster):
    """Return the rows of `cfs node usage`, by node name."""
    return {n["name"]: n for n in json.loads(admin(cluster, "node", "list", "--json").stdout)}


def state_of(cluster, name):
    with contextlib.suppress(AssertionError):
        return nodes(cluster)[name]["state"]
    return ""


def start(cluster, name, role=""):
    """Start a stopped or just killed node, and wait for its new process to appear."""
    directory = cluster.state / name
    role = role or name.rstrip("0123456789")
    until(lambda: not processes.running(directory), seconds=60, what=f"{name} exits")
    words = ["serve", role, "--dir", str(directory)]
    processes.start(words, directory, directory / "log/output.log", timeout_s=180)


def add(cluster, name, *, role="storage", domain="", wait=True):
    """Add a node to the cluster and start it."""
    directory = cluster.state / name
    admin(
        cluster,
        "node",
        "add",
        name,
        "--role",
        role,
        "--node-dir",
        directory,
        "--port",
        free_port(),
        "--log-file",
        "log/node.log",
        "--domain",
        domain,
    )
    start(cluster, name, role)
    if wait:
        until(lambda: state_of(cluster, name) == "in", seconds=180, what=f"{name} is in")


class Load(threading.Thread):
    """A thread that writes, overwrites and deletes files, and tracks their digests."""

    def __init__(self, root, *, seed, pause_s=0.05):
        super().__init__(daemon=True)
        self.root = root
        self.digests = {}
        self.error = None
        self.steps = 0
        self._rng = random.Random(seed)
        self._pause_s = pause_s
        self._ended = threading.Event()

    def run(self):
        try:
            self.root.mkdir(exist_ok=True)
            while not self._ended.wait(self._pause_s):
                self._step()
                self.steps += 1
        except Exception as error:  # noqa: BLE001 - reported by `end`
            self.error = error

    def _step(self):
        rng = self._rng
        name = f"f{rng.randrange(200)}"
        path = self.root / name
        if name in self.digests and rng.random() < 0.2:
            del self.digests[name]
            path.unlink()
            return
        content = rng.randbytes(rng.choice((100, 30_000, 200_000, 900_000)))
        self.digests.pop(name, None)
        with path.open("wb") as file:
            file.write(content)
            if rng.random() < 0.3:
                os.fsync(file.fileno())
        self.digests[name] = hashlib.sha256(content).hexdigest()

    def end(self):
        """Stop the background I/O thread, and fail the test if any of its operations failed."""
        self._ended.set()
        self.join(120)
        assert not self.is_alive(), "an operation of the load hangs"
        assert self.error is None, f"the load failed: {self.error!r}"

    def verify(self):
        """Check every file that the background workload wrote against its recorded digest."""
        assert sorted(p.name for p in self.root.iterdir()) == sorted(self.digests)
        wrong = [n for n, d in self.digests.items() if digest_of(self.root / n) != d]
        assert not wrong


def digest_of(path):
    return hashlib.sha256(path.read_bytes()).hexdigest()


def remount(cluster):
    """Unmount and mount again, so that nothing is cached; starts nothing that is down."""
    cfs("umount", cluster.mount)
    cfs("mount", "--dir", cluster.state / "client", cluster.mount)
