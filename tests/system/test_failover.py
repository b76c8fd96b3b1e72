"""Tests that a file copy continues while a storage node and a metadata leader crash and recover."""

import itertools
import os
import subprocess
import sys
import time

import pytest

from tests.system.cluster import LENIENT, full, run, until
from tests.system.test_workloads import same_trees, tree  # noqa: F401 - a fixture

PAUSE_S = 5


def test_a_copy_continues_without_a_storage_node_and_a_metadata_leader(
    cluster,
    tree,  # noqa: F811
    tmp_path,
):
    target, log, stop = cluster.mount / "copies", tmp_path / "log", tmp_path / "stop"
    args = (sys.executable, "-m", "tests.system.copier", tree, target, log, stop)
    with (tmp_path / "errors").open("w+") as errors:
        copier = subprocess.Popen(list(map(str, args)), stderr=errors)
        try:
            wait_for_progress(copier, log)
            cluster.kill("storage2")
            wait_for_progress(copier, log)
            leads = cluster.leads()
            cluster.kill(max(leads, key=leads.get))
            wait_for_progress(copier, log)
            stop.touch()
            code = copier.wait(timeout=full(1200, 120))
        finally:
            copier.kill()
            copier.wait()
            errors.seek(0)
            print(errors.read())
        assert code == 0
    times = [float(line.split()[0]) for line in log.read_text().splitlines()]
    pause = max(b - a for a, b in itertools.pairwise(times))
    print(f"longest pause {pause:.2f} s in {len(times)} files")
    assert pause <= PAUSE_S * LENIENT
    for copy in sorted(target.iterdir())[: full(10, 3)]:
        same_trees(tree, copy)
    cluster.up()
    cluster.settle()
    for copy in sorted(target.iterdir())[-full(10, 2) :]:
        same_trees(tree, copy)


def wait_for_progress(copier, log):
    """Wait until a background copy has advanced and the cluster had time to detect a failure."""
    start, count = time.monotonic(), 0
    if log.exists():
        count = len(log.read_text().splitlines())

    def more():
        assert copier.poll() is None, "the copy ended early"
        enough = len(log.read_text().splitlines()) >= count + full(2000, 200)
        return enough and time.monotonic() > start + full(20, 6)

    until(log.exists, seconds=30, what="the copy starts")
    until(more, seconds=full(900, 120), what="files are copied")


@pytest.mark.acceptance
def test_files_are_intact_after_each_node_crashed_in_turn(cluster):
    """Files written with all nodes up stay readable with any one node down."""
    base = cluster.mount / "turns"
    base.mkdir()
    contents = {f"f{i}": os.urandom(1 << (10 + i)) for i in range(12)}
    for name, content in contents.items():
        (base / name).write_bytes(content)
    run("sync", "-f", base)
    for node in ("storage1", "meta1"):
        cluster.kill(node)
        for name, content in contents.items():
            assert (base / name).read_bytes() == content, f"{name} without {node}"
        (base / f"without-{node}").write_bytes(contents["f9"])
        cluster.up()
        cluster.settle()
    assert all(
        (base / f"without-{n}").read_bytes() == contents["f9"] for n in ("storage1", "meta1")
    )
