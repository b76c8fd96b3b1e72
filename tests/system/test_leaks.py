"""Repeated jobs leave no descriptors, threads or memory behind in any process."""

import json
import random
import shutil
import urllib.request

import pytest

from cfs.cli.up_metrics import TARGETS
from tests.system.cluster import cfs, full, until

pytestmark = pytest.mark.acceptance

GROUPS = 8
OPTIONS = ("--meta", 1, "--storage", 1, "--profile", "1+0", "--shards", 1, "--metrics")
ROUNDS = full(30, 4)
ALLOWED = {
    "process_open_fds": 2,
    "process_threads": 2,
    "process_resident_memory_bytes": 16 << 20,
}
"""The growth that connections in use, idle pool threads and the heap's slack explain.

A leak of one descriptor or thread in each round exceeds it.
"""


def resources(cluster):
    """Return the exported resource use of every process."""
    used = {}
    for target in json.loads((cluster.state / TARGETS).read_text()):
        name, address = target["labels"]["instance"], target["targets"][0]
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=30) as answer:
            rows = dict(line.rsplit(" ", 1) for line in answer.read().decode().splitlines())
        used |= {(name, metric): float(rows[metric]) for metric in ALLOWED}
    return used


def run_jobs(cluster, destination):
    admin, tree = ("--dir", cluster.state / "admin"), cluster.mount / "tree"
    cfs("snapshot", "create", "round", tree, *admin)
    (tree / "large").write_bytes(b"changed")
    cfs("snapshot", "restore", "round", tree)
    cfs("snapshot", "delete", "round", *admin)
    cfs("clone", tree, cluster.mount / "copy")
    shutil.rmtree(cluster.mount / "copy")
    cfs("admin", "fsck", *admin)
    cfs("admin", "scrub", "--deep", *admin)
    cfs("admin", "backup", destination, *admin)


def test_no_process_grows_across_repeated_jobs(cluster, tmp_path):
    (cluster.mount / "tree").mkdir()
    (cluster.mount / "tree/large").write_bytes(random.Random(1).randbytes(2 << 20))
    run_jobs(cluster, tmp_path / "backup")  # imports, caches and pools fill once
    before = resources(cluster)
    assert {name for name, _ in before} >= {"meta1", "storage1", "client"}
    for _ in range(ROUNDS):
        run_jobs(cluster, tmp_path / "backup")

    def grown():
        after = resources(cluster)
        return {
            key: (before[key], after[key])
            for key in before
            if after[key] > before[key] + ALLOWED[key[1]]
        }

    until(lambda: not grown(), seconds=45, what=grown)
