"""The jobs of `bench.growth`. Each prepares what it needs, so that any subset can run, in order."""

from __future__ import annotations

import os
import shutil
import time
from typing import NamedTuple

from bench.growth_cluster import wait_until
from bench.growth_files import FAN_OUT, empty_leaf, fill_flat, fill_leaf, in_batches, leaf
from cfs.core.meta.keys import name_hash
from cfs.fs.client.inodes.access_times import SEND_INTERVAL_S
from cfs.fs.meta.state.flush_delay import DELAY_S

SAMPLE = 10_000
"""The number of files created or deleted through the mount, whatever the size."""
ROUNDS = 3
"""`snapshot diff` and `rm -r` are short and vary much, so they report the median of this many."""


class Job(NamedTuple):
    layout: str
    name: str
    title: str


JOBS = (
    Job("tree", "du", "`du`"),
    Job("tree", "fsck", "`admin fsck`"),
    Job("tree", "scrub", "`admin scrub`"),
    Job("tree", "backup", "`admin backup`"),
    Job("tree", "s3_page", "S3 listing, first 5,000 keys"),
    Job("tree", "s3_all", "S3 listing, all keys"),
    Job("tree", "diff", "`snapshot diff`, 10 changes"),
    Job("tree", "create", "create 10,000 more files"),
    Job("tree", "delete", "`rm -r` of 10,000 files, to the trash"),
    Job("tree", "undelete_file", "`undelete`, one file"),
    Job("tree", "undelete_directory", "`undelete`, 50 files"),
    Job("tree", "empty_directory", "`trash empty`, 50 files"),
    Job("tree", "empty_all", "`trash empty`, all files, until reclaimed"),
    Job("flat", "flat_diff", "one directory: `snapshot diff`, 1 change"),
    Job("flat", "flat_first", "one directory: a new mount creates 1 % more files"),
    Job("flat", "flat_create", "one directory: it then creates 10,000 more files"),
    Job("flat", "flat_index", "one directory: first S3 listing, which indexes all files"),
    Job("flat", "flat_page", "one directory: 5 S3 pages, each after a change"),
    Job("flat", "flat_all", "one directory: S3 listing, all keys"),
)


class Tree:
    """Jobs on a tree with up to `FAN_OUT` entries in each directory."""

    def __init__(self, cluster, files):
        self._cluster, self._files = cluster, files
        self._tree, self._more = cluster.mount / "tree", cluster.mount / "more"
        self._trashed = False

    def fill(self):
        in_batches(self._cluster.admin, fill_leaf, self._files)

    def du(self):
        def walk():
            self._cluster.run("du", "-s", self._tree)
            # Access times and lease releases are sent later. Only a long walk would include them.
            time.sleep(SEND_INTERVAL_S)

        return self._cluster.measure(self._files, walk)

    def fsck(self):
        return self._command(self._files, "admin", "fsck")

    def scrub(self):
        return self._command(self._files, "admin", "scrub")

    def backup(self):
        target = self._cluster.directory / "backup"
        shutil.rmtree(target, ignore_errors=True)
        return self._command(self._files, "admin", "backup", target)

    def s3_page(self):
        return _cold_listing(self._cluster, "tree", min(self._files, 5000))

    def s3_all(self):
        return _cold_listing(self._cluster, "tree", self._files)

    def diff(self):
        return _cold_diff(self._cluster, self._tree, [f"{leaf(0)}/{n}" for n in range(10)])

    def create(self):
        return self._cluster.measure(SAMPLE, self._create_more)

    def delete(self):
        def once():
            if not self._more.exists():
                self._create_more()
            self._cluster.restart()
            return self._cluster.measure(SAMPLE, self._cluster.run, "rm", "-r", self._more)

        self._fill_trash()
        return _median(once)

    def undelete_file(self):
        self._fill_trash()
        return self._command(1, "undelete", self._tree / leaf(0) / "0")

    def undelete_directory(self):
        self._fill_trash()
        (self._tree / leaf(1)).rmdir()
        return self._command(FAN_OUT, "undelete", self._tree / leaf(1))

    def empty_directory(self):
        self._fill_trash()
        return self._command(FAN_OUT, "trash", "empty", self._tree / leaf(2))

    def empty_all(self):
        cluster, entries = self._cluster, self._files - 3 * FAN_OUT

        def empty():
            wanted = _inodes(cluster) - entries
            cluster.cfs("trash", "empty", self._tree)
            wait_until(lambda: _inodes(cluster) <= wanted, "the purged files were not reclaimed")

        self._fill_trash()
        return cluster.measure(self._files, empty)

    def _command(self, work, *words):
        return self._cluster.measure(work, self._cluster.cfs, *words)

    def _create_more(self):
        for number in range(SAMPLE // FAN_OUT):
            directory = self._more / leaf(number)
            directory.mkdir(parents=True)
            for name in range(FAN_OUT):
                (directory / str(name)).write_bytes(os.urandom(0 if name else 1000))
        self._cluster.run("sync", self._more)

    def _fill_trash(self):
        if not self._trashed:
            self._cluster.cfs("trash", "keep", "1d")
            in_batches(self._cluster.admin, empty_leaf, self._files)
            self._trashed = True
            self._cluster.restart()


class Flat:
    """Jobs on one directory that holds all the files."""

    def __init__(self, cluster, files):
        self._cluster, self._files = cluster, files
        self._directory = cluster.mount / "flat"

    def fill(self):
        in_batches(self._cluster.admin, fill_flat, self._files)

    def flat_diff(self):
        """Measure the worst case: the file whose entry the shard's search reaches last."""
        names = (f"{number // FAN_OUT}-{number % FAN_OUT}" for number in range(self._files))
        last = min(names, key=lambda name: name_hash(name.encode()))
        return _cold_diff(self._cluster, self._directory, [last])

    def flat_first(self):
        """Measure the synchronous creates that earn a mount the directory's delegation."""
        count = self._files // 100
        return self._cluster.measure(count, self._create, "first", count)

    def flat_create(self):
        if not (self._directory / "first-0").exists():
            self._create("first", self._files // 100)
        return self._cluster.measure(SAMPLE, self._create, "more", SAMPLE)

    def flat_index(self):
        _restart_gateway(self._cluster)
        entries = self._directory.stat().st_size
        return self._cluster.measure(entries, self._cluster.list_keys, "flat", 1000)

    def flat_page(self):
        def change_and_list():
            for number in range(5):
                (self._directory / f"change-{number}").write_bytes(b"")
                self._cluster.list_keys("flat", 1000)

        self._index()
        _restart_gateway(self._cluster)
        return self._cluster.measure(5000, change_and_list)

    def flat_all(self):
        self._index()
        return _cold_listing(self._cluster, "flat", self._directory.stat().st_size)

    def _create(self, prefix, count):
        for number in range(count):
            (self._directory / f"{prefix}-{number}").write_bytes(b"")
        self._cluster.run("sync", self._directory)
        time.sleep(DELAY_S)  # the last flush counts too

    def _index(self):
        self._cluster.list_keys("flat", 1)
        self._cluster.settle()


LAYOUTS = {"tree": Tree, "flat": Flat}


def _median(measure):
    return sorted((measure() for _ in range(ROUNDS)), key=lambda cost: cost.cpu_s)[ROUNDS // 2]


def _cold_diff(cluster, top, paths):
    def compare():
        output = cluster.cfs("snapshot", "diff", top, "before", "after")
        if output.splitlines() != [f"M /{path}" for path in paths]:
            raise ValueError(f"the differences are wrong: {output}")

    def once():
        cluster.restart()
        return cluster.measure(len(paths), compare)

    cluster.cfs("snapshot", "create", "before")
    for path in paths:
        (top / path).write_text("changed")
    cluster.cfs("snapshot", "create", "after")
    try:
        return _median(once)
    finally:
        cluster.cfs("snapshot", "delete", "before", "after")
        cluster.restart()


def _cold_listing(cluster, bucket, count):
    _restart_gateway(cluster)
    return cluster.measure(count, cluster.list_keys, bucket, count)


def _restart_gateway(cluster):
    """Restart the cluster, and send the request at which its gateway starts."""
    cluster.restart()
    (cluster.mount / "other").mkdir(exist_ok=True)
    (cluster.mount / "other" / "key").touch()
    cluster.list_keys("other", 1)


def _inodes(cluster):
    status = os.statvfs(cluster.mount)
    return status.f_files - status.f_ffree
