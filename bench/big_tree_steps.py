"""The measurements of `bench.big_tree`. Each first undoes what an interrupted attempt has left."""

from __future__ import annotations

import json
import os
import shutil
import time

from bench.big_tree_files import FANOUT, NAMES
from bench.growth_cluster import wait_until
from cfs.cli.calls import call_admin
from cfs.cli.commands.jobs import fetch_jobs, unfinished
from cfs.core.api.admin import SiteStatus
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
    "survey": "survey of every tenth project, for the comparisons",
    "restore": "`backup restore` into a new cluster",
    "restored": "comparison of every restored file",
    "initial_sync": "initial sync of a second site",
    "failover": "`failover` to it",
    "replicated": "comparison of every file there",
    "failback": "`failback`",
}
PREREQUISITES = {
    "restore": ("backup",),
    "restored": ("survey", "restore"),
    "failover": ("initial_sync",),
    "replicated": ("survey", "failover"),
    "failback": ("failover",),
}
SYNC_S = 6 * 3600
PROBE = "probe"
"""A file that shows which site accepts writes, and that a failover loses none."""


def with_prerequisites(names):
    """Return these steps and those whose results they use, in the order in which they run."""
    needed = set(names)
    for name in reversed(TITLES):
        if name in needed:
            needed.update(PREREQUISITES.get(name, ()))
    return [name for name in TITLES if name in needed]


class Steps:
    """The steps that follow the import. Each returns its figures, or raises at a fault."""

    def __init__(self, cluster, tree):
        self._cluster, self._tree = cluster, tree
        self._node = cluster.state / "meta1"
        self._inodes = tree.files + tree.directories + 1
        self._digests = cluster.directory / "digests.json"
        self._restored = cluster.another("restored")
        self._secondary = cluster.another("secondary", follows=True)

    def stop_copies(self):
        """Stop the restored cluster and the second site."""
        try:
            self._restored.stop()
        finally:
            self._secondary.stop()

    def packing(self):
        wait_s = configuration_of(self._node).meta.pack_after_s + 2 * PAUSE_S

        def wait():
            time.sleep(wait_s)
            self._cluster.settle()

        cost = self._cluster.measure(self._tree.files, wait, settle=False)
        sizes = {
            "database": _database_bytes(self._cluster),
            "metadata node": _disk_bytes(self._node),
            "storage node": _disk_bytes(self._cluster.state / "storage1"),
        }
        return cost._asdict() | {"bytes": sizes}

    def fsck(self):
        return self._fsck(self._cluster)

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

    def survey(self):
        """Record the attributes with which the copies are compared."""

        def record():
            digests = self._tree.survey(self._cluster.mount, self._tree.projects[::10])
            self._digests.write_text(json.dumps(digests))

        return self._measure(record)

    def restore(self):
        """Restore the result of the step `backup`, from nothing but it and the master key."""
        new = self._restored
        new.remove()
        new.start()
        new.unmount()
        key = self._node / "master.key"
        words = ("backup", "restore", self._cluster.directory / "backup")
        cost = new.measure(self._tree.files, new.cfs, *words, "--master-key", key)
        new.stop()
        return cost._asdict() | {"bytes": {"database": _database_bytes(new)}}

    def restored(self):
        self._restored.start()
        figures = self._compare(self._restored)
        self._restored.stop()
        return figures

    def initial_sync(self):
        """Measure from the creation of the site until it has a recovery point."""
        site = self._secondary

        def sync():
            site.start()
            wait_until(lambda: _site(site).behind_ms is not None, "no recovery point", SYNC_S)

        site.remove()
        if _site(self._cluster).peer:
            self._cluster.cfs("site", "forget", site.name)
        cost = site.measure(self._tree.files, sync, settle=False)
        return cost._asdict() | {"bytes": {"database": _database_bytes(site)}}

    def failover(self):
        return self._switch(self._cluster, self._secondary, "failover", self._secondary.name)

    def replicated(self):
        self._promote(self._secondary)
        return self._compare(self._secondary)

    def failback(self):
        return self._switch(self._secondary, self._cluster, "failback")

    def _switch(self, old, new, *command):
        """Measure a planned failover, which must carry over a file written just before it."""
        self._promote(old)
        text = str(time.time_ns())
        (old.mount / PROBE).write_text(text)
        site = self._secondary
        cost = site.measure(self._tree.files, new.cfs, *command, settle=False)
        if (new.mount / PROBE).read_text() != text:
            raise ValueError(f"{new.mount / PROBE} lacks the last write at {old.name}")
        (new.mount / PROBE).unlink()
        return cost._asdict()

    def _promote(self, cluster):
        """Run both sites, with this one as the primary."""
        self._secondary.start()
        if _site(cluster).role != "writes":
            cluster.cfs("failover", cluster.name)
        (cluster.mount / PROBE).unlink(missing_ok=True)

    def _compare(self, copy):
        """Check every file of a copy, and the attributes that `survey` recorded; then run fsck."""
        expected = json.loads(self._digests.read_text())

        def compare():
            found = self._tree.survey(copy.mount, self._tree.projects)
            if differing := [name for name in expected if found[name] != expected[name]]:
                raise ValueError(f"attributes in {copy.mount / differing[0]} have changed")

        cost = copy.measure(self._tree.files, compare, settle=False)
        return cost._asdict() | {"fsck": self._fsck(copy, settle=False)}

    def _fsck(self, cluster, *, settle=True):
        if job := unfinished(cluster.admin, "fsck"):
            cluster.cfs("admin", "job", "cancel", job.id)
        cost = cluster.measure(self._tree.files, cluster.cfs, "admin", "fsck", settle=settle)
        result = [job for job in fetch_jobs(cluster.admin) if job.kind == "fsck"][-1].result
        _expect("the faults that fsck found", result["findings"], 0)
        _expect("the inodes that fsck found", result["inodes"], self._inodes)
        _expect("the names that fsck found", result["names"], self._inodes - 1)
        return cost._asdict()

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


def _site(cluster):
    return call_admin(cluster.admin, SiteStatus())


def _database_bytes(cluster):
    return (cluster.state / "meta1" / "state" / "data.mdb").stat().st_size


def _disk_bytes(directory):
    return sum(path.lstat().st_blocks * 512 for path in directory.rglob("*"))


def _expect(what, found, expected):
    if found != expected:
        raise ValueError(f"{what} are {found:,}, not {expected:,}")
