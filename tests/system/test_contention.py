"""Mounts that use the same files: what `cfs bench` measures, and what `cfs explain` shows."""

import json

import pytest

from cfs.fs.readiness.sharing_workloads import WORKLOADS
from tests.system.cluster import cfs


@pytest.fixture(scope="module")
def pair(cluster):
    with cluster.mounted(cluster.mount.with_name("rival")) as second:
        yield cluster.mount, second


def test_bench_counts_the_cost_of_sharing(pair):
    sizes = ("--size=8M", "--files=100", "--seconds=1")
    done = cfs("bench", pair[0], "--shared-with", pair[1], *sizes, "--json", timeout=300)
    results = {result["name"]: result for result in json.loads(done.stdout)["results"]}
    assert list(results) == list(WORKLOADS)
    assert [one["mount"] for one in results["locked_counter"]["participants"]] == [0, 1]
    assert results["watched_spool"]["watcher"]["entries"] > 100
    handoff = results["handoff"]["cost"]
    assert min(handoff["rpcs"], handoff["commits"]) >= 1, "each file reaches the other mount"
    assert results["locked_counter"]["cost"]["recalls"] > 0
    assert results["dataset_write"]["cost"]["recalls"] < 0.1, "nothing is shared"
    assert not list(pair[1].glob("cfs-bench-*"))


def test_bench_needs_one_directory_on_different_mounts(pair, tmp_path):
    for words, message in (
        ((pair[0],), "is on the same mount"),
        ((tmp_path,), "is not the directory"),
        ((pair[1], "--jobs=2"), "--jobs does not apply"),
    ):
        done = cfs("bench", pair[0], "--size=1M", "--files=1", "--shared-with", *words, check=False)
        assert done.returncode
        assert message in done.stderr
    assert not list(pair[0].glob("cfs-bench-*"))
