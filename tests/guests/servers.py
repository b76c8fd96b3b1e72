"""The smallest cluster that guests can reach: one node of each kind and a mount, at 192.0.2.1."""

import contextlib
import functools
import shutil
import sys
from pathlib import Path

from tests.guests.network import Host, kill
from tests.system.cluster import Cluster, until

CFS = (sys.executable, "-m", "cfs.cli.main")


class Servers:
    """Starts the bridge and the cluster below `base`, and ends them when `stack` closes.

    With `address`, the nodes listen there instead, so that their directories can move to a guest.
    """

    def __init__(self, stack: contextlib.ExitStack, base: Path, address=""):
        self.base, self.hub = base, Host(stack, 1)
        self._metas = {}
        self.cluster = Cluster(base / "state", base / "mnt", functools.partial(self.hub.run, *CFS))
        stack.callback(shutil.rmtree, self.cluster.state, ignore_errors=True)
        stack.callback(self.cluster.down)
        if address:
            self.hub.ip(f"address add {address}/32 dev lo")
        self._start_cluster(address or self.hub.address)

    def admin(self, *args, **options):
        return self.cluster.cfs(*args, "--dir", self.cluster.state / "admin", **options).stdout

    def restart_meta(self):
        """Kill the metadata node and start it again, so that every group has a new leader."""
        kill(self._metas["meta1"])
        self._start_meta()

    def _start_meta(self, name="meta1", port=7101):
        words = "serve", "meta", "--dir", self.cluster.state / name
        self._metas[name] = self.hub.start(*CFS, *words, log=self.base / "meta.log")
        until(lambda: self.hub.listens(port), seconds=120, what=f"{name} listens")

    def _start_cluster(self, host):
        state = self.cluster.state
        self.cluster.cfs(
            "cluster",
            "init",
            "--dir",
            state / "meta1",
            "--admin",
            state / "admin",
            "--node",
            "meta1",
            "--host",
            host,
            "--port",
            7101,
            "--profile",
            "1+0",
            "--shards",
            2,
            "--groups",
            16,
        )
        self._start_meta()
        self.cluster.cfs(
            "node",
            "join",
            "--token",
            self.admin("node", "token", "--role", "storage").strip(),
            "--dir",
            state / "storage1",
            "--name",
            "storage1",
            "--host",
            host,
            "--port",
            7102,
        )
        log = self.base / "storage.log"
        self.hub.start(*CFS, "serve", "storage", "--dir", state / "storage1", log=log)
        self.cluster.second_mount(self.cluster.mount)
        self.cluster.settle()
        self.admin("admin", "upgrade", "finish")
