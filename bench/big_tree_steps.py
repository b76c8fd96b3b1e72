"""The measurements of `bench.big_tree`. Each first undoes what an interrupted attempt has left."""

from __future__ import annotations

import json
import os
import shutil
import time

from bench.big_tree_files import FANOUT, NAMES
from cfs.cli.commands.jobs import fetch_jobs, unfinished
from cfs.fs.meta.shard.packer import PAUSE_S
from cfs.fs.node.process import configuration_of

TITLES = {
    "packing": "packing of the last small files",
    "fsck": "`admin fsck`",
    "metadata_backup": "`admin backup`",
    "backup": "`backup create`",
    "index": "first `admin top-users`, which builds the index",
    "ranking": "`admin top-dirs`",
    "search": "`admin find --name`, 1 % of the files",
    "restart": "start with a cold page cache, and the check of the database",
    "recovery": "the same after a crash",
    "check": "check of the count and of a sample",
}


class Steps:
    """The steps that follow the import. Each returns its figures, or raises at a fault."""

    def __init__(self, cluster, tree):
        self._cluster, self._tree = cluster, tree
        self._node = cluster.state / "meta1"
        self._inodes = tree.files + tree.directories + 1

    def packing(self):
        wait_s = configuration_of(self._node).meta.pack_after_s + 2 * PAUSE_S

        def wait():
            time.sleep(wait_s)
            self._cluster.settle()

        cost = self._cluster.measure(self._tree.files, wait, settle=False)
        sizes = {
            "database": (self._node / "state" / "data.mdb").stat().st_size,
            "metadata node": _disk_bytes(self._node),
            "storage node": _disk_bytes(self._cluster.state / "storage1"),
        }
        return cost._asdict() | {"bytes": sizes}

    def fsck(self):
        if job := unfinished(self._cluster.admin, "fsck"):
            self._cluster.cfs("admin", "job", "cancel", job.id)
        figures = self._command("admin", "fsck")
        result = [job for job in fetch_jobs(self._cluster.admin) if job.kind == "fsck"][-1].result
        _expect("the faults that fsck found", result["findings"], 0)
        _expect("the inodes that fsck found", result["inodes"], self._inodes)
        _expect("the names that fsck found", result["names"], self._inodes - 1)
        return figures

    def metadata_backup(self):
        target = self._cluster.directory / "metadata-backup"
        shutil.rmtree(target, ignore_errors=True)
        return self._command("admin", "backup", target) | {"bytes": {"backup": _disk_bytes(target)}}

    def backup(self):
        target = self._cluster.directory / "backup"
        if str(target) in self._cluster.cfs("backup", "status", "--json"):
            self._cluster.cfs("backup", "forget", target)
        shutil.rmtree(target, ignore_errors=True)
        figures = self._command("backup", "create", target)
        self._cluster.cfs("backup", "forget", target)
        return figures | {"bytes": {"backup": _disk_bytes(target)}}

    def index(self):
        """The index does not outlive the metadata node, so this builds it from nothing."""
        figures = self._measure(self._rank, "top-users")
        state = json.loads(self._cluster.cfs("admin", "index", "--json"))
        return figures | {"bytes": {"index": state["disk_bytes"]}}

    def ranking(self):
        self._build_index()
        return self._measure(self._rank, "top-dirs")

    def search(self):
        def find():
            paths = self._cluster.cfs("admin", "find", "--name", NAMES[7], "--timeout", "1h")
            _expect("the files found", paths.count("\n"), self._tree.files // FANOUT)

        self._build_index()
        return self._measure(find)

    def restart(self):
        self._cluster.stop()
        return self._cold_start()

    def recovery(self):
        self._cluster.crash()
        return self._cold_start()

    def check(self):
        status = os.statvfs(self._cluster.mount)
        _expect("the inodes that df shows", status.f_files - status.f_ffree, self._inodes)
        read = []
        figures = self._measure(lambda: read.append(self._tree.check(self._cluster.mounts)))
        return figures | {"work": read[0]}

    def _cold_start(self):
        """Measure until every project has answered. The CPU time includes what follows."""

        def start():
            self._cluster.start()
            for project in self._cluster.mount.iterdir():
                project.stat()

        with (self._node / "state" / "data.mdb").open("rb") as database:
            os.posix_fadvise(database.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return self._measure(start)

    def _rank(self, command):
        ranking = json.loads(self._cluster.cfs("admin", command, "--json", "--timeout", "1h"))
        _expect("the files in the index", ranking["total"]["files"], self._tree.files)

    def _build_index(self):
        self._cluster.cfs("admin", "query", "SELECT 1")

    def _command(self, *words):
        return self._measure(self._cluster.cfs, *words)

    def _measure(self, job, *arguments):
        return self._cluster.measure(self._tree.files, job, *arguments)._asdict()


def _disk_bytes(directory):
    return sum(path.lstat().st_blocks * 512 for path in directory.rglob("*"))


def _expect(what, found, expected):
    if found != expected:
        raise ValueError(f"{what} are {found:,}, not {expected:,}")
