"""Measures how the CPU time and memory of common jobs grow with the number of files. Needs root.

Each size gets a new cluster of one metadata node, one storage node and a mount, with 50 files in a
directory and 1 KB in every tenth file. CPU time covers these processes and the command, less their
idle use. The exit status is 1 if a job's cost grows over 1.5 times as fast as its work.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import NamedTuple

import boto3

from bench.usage import cpu_s, memory_mb

FILES_PER_DIRECTORY = 50
GROWTH_MAX = 1.5
RESOLUTION_S = 0.2
"""Smaller CPU times are mostly noise, and are rounded up to this before they are compared."""
IDLE_S = 5
TIMEOUT_S = 1800
CFS = (sys.executable, "-m", "cfs.cli.main")


class Cost(NamedTuple):
    work: int
    cpu_s: float
    memory_mb: float


def main():
    parser = argparse.ArgumentParser(prog="python -m bench.growth", description=__doc__)
    parser.add_argument("sizes", type=int, nargs="*", default=[10_000, 100_000, 1_000_000])
    sizes = sorted(parser.parse_args().sizes)
    if sizes[0] < FILES_PER_DIRECTORY:
        parser.error(f"the smallest size is {FILES_PER_DIRECTORY} files")
    results = [measure_size(size) for size in sizes]
    print("| Job |", *(f"{size:,} files |" for size in sizes), "Growth |")
    print("|---" * (len(sizes) + 2) + "|")
    worst = 0
    for job in results[0]:
        costs = [result[job] for result in results]
        factor = max(itertools.starmap(growth, itertools.pairwise(costs)), default=1)
        cells = (f"{cost.cpu_s:.1f} s, {cost.memory_mb:.0f} MB |" for cost in costs)
        print(f"| {job} |", *cells, f"{factor:.1f} |")
        worst = max(worst, factor)
    return int(worst > GROWTH_MAX)


def growth(small, large):
    """Return how many times faster than its work a job's CPU time or memory has grown."""
    cpu = max(large.cpu_s, RESOLUTION_S) / max(small.cpu_s, RESOLUTION_S)
    return max(cpu, large.memory_mb / small.memory_mb) * small.work / large.work


def measure_size(files):
    directory = Path(tempfile.mkdtemp(prefix="cfs-growth-"))
    cluster = Cluster(directory)
    try:
        cluster.start()
        run_jobs(cluster, files)
    finally:
        cluster.run(*CFS, "down", "--state", cluster.state)
        shutil.rmtree(directory)
    return cluster.costs


def run_jobs(cluster, files):
    tree, measure, cfs = cluster.mount / "tree", cluster.measure, cluster.cfs
    measure("create", files, cluster.create, tree, files)
    measure("`du`", files, cluster.run, "du", "-s", tree)
    measure("`admin fsck`", files, cfs, "admin", "fsck")
    measure("`admin scrub`", files, cfs, "admin", "scrub")
    measure("`admin backup`", files, cfs, "admin", "backup", cluster.state.parent / "backup")
    s3 = cluster.s3_client()
    list_keys(s3, 1)  # the gateway starts at its first request
    measure("S3 listing, first page", min(files, 1000), list_keys, s3, min(files, 1000))
    measure("S3 listing, all keys", files, list_keys, s3, files)
    cfs("snapshot", "create", "before")
    for number in range(10):
        (tree / "0" / str(number)).write_text("changed")
    cfs("snapshot", "create", "after")
    measure("`snapshot diff`, 10 changes", 10, cfs, "snapshot", "diff", tree, "before", "after")
    for name in ("before", "after"):
        cfs("snapshot", "delete", name)
    cfs("trash", "keep", "1d")
    measure("delete all", files, cluster.run, "find", tree, "-type", "f", "-delete")
    measure("`undelete`, one file", 1, cfs, "undelete", tree / "0" / "0")
    measure("`trash empty`, until reclaimed", files, cluster.empty_trash, files - 1)


def list_keys(s3, count):
    pages = s3.get_paginator("list_objects_v2").paginate(
        Bucket="tree", PaginationConfig={"MaxItems": count, "PageSize": min(count, 1000)}
    )
    assert sum(len(page["Contents"]) for page in pages) == count


class Cluster:
    """A minimal cluster, and the costs of the jobs that were measured on it."""

    def __init__(self, directory):
        self.state, self.mount = directory / "state", directory / "mnt"
        self.costs = {}
        self._pids = []
        self._idle_cores = self._command_cpu_s = self._command_mb = 0

    def start(self):
        self.cfs(
            "up", "--state", self.state, "--mount", self.mount, "--meta", 1, "--storage", 1,
            "--profile", "1+0", "--shards", 1, "--newest-level", "--no-trial",
        )  # fmt: skip
        self._pids = [int(p.read_text().split()[0]) for p in self.state.glob("*/run.pid")]
        before = self._cpu_s()
        time.sleep(IDLE_S)
        self._idle_cores = (self._cpu_s() - before) / IDLE_S

    def cfs(self, *arguments):
        self.run(*CFS, *arguments)

    def run(self, *words):
        """Run a program, and note its CPU time and peak memory."""
        command = [str(word) for word in words]
        environment = os.environ | {"CFS_DIR": str(self.state / "admin")}
        before, deadline = os.times(), time.monotonic() + TIMEOUT_S
        with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:
            while process.poll() is None:
                self._command_mb = max(self._command_mb, memory_mb(process.pid))
                if time.monotonic() > deadline:
                    process.kill()
                time.sleep(0.05)
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, command)
        after = os.times()
        self._command_cpu_s += after.children_user - before.children_user
        self._command_cpu_s += after.children_system - before.children_system

    def measure(self, name, work, job, *arguments):
        peaks, done = [sum(map(memory_mb, self._pids))], threading.Event()

        def sample():
            while not done.wait(0.2):
                peaks.append(sum(map(memory_mb, self._pids)))

        threading.Thread(target=sample, daemon=True).start()
        self._command_mb, began, before = 0, time.monotonic(), self._cpu_s()
        try:
            job(*arguments)
        finally:
            done.set()
        used_s = self._cpu_s() - before - self._idle_cores * (time.monotonic() - began)
        self.costs[name] = Cost(work, max(0, used_s), max(peaks) + self._command_mb)
        print(f"{name}: {self.costs[name].cpu_s:.1f} s", file=sys.stderr)

    def _cpu_s(self):
        return sum(map(cpu_s, self._pids)) + self._command_cpu_s

    def create(self, tree, files):
        for number in range(files):
            directory, name = divmod(number, FILES_PER_DIRECTORY)
            if not name:
                (tree / str(directory)).mkdir(parents=True)
            (tree / str(directory) / str(name)).write_bytes(os.urandom(0 if name % 10 else 1000))
        self.run("sync", tree)

    def s3_client(self):
        key = json.loads((self.state / "admin" / "s3-key.json").read_text())
        return boto3.client(
            "s3", endpoint_url=key["address"], region_name="us-east-1",
            aws_access_key_id=key["access"], aws_secret_access_key=key["secret"],
        )  # fmt: skip

    def empty_trash(self, entries):
        wanted, deadline = os.statvfs(self.mount).f_ffree + entries, time.monotonic() + TIMEOUT_S
        self.cfs("trash", "empty", self.mount)
        while os.statvfs(self.mount).f_ffree < wanted:
            if time.monotonic() > deadline:
                raise TimeoutError("the purged files were not reclaimed")
            time.sleep(0.5)


if __name__ == "__main__":
    sys.exit(main())
