"""Mounts that use the same files: what `cfs bench` measures, and what `cfs explain` shows."""

import fcntl
import json
import os
import re
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from itertools import islice

import pytest

from cfs.cli.bench_mount import BenchMount
from cfs.fs.readiness.benchmark import Options
from cfs.fs.readiness.sharing_workloads import WORKLOADS, dataset_read, handoff
from tests.system.cluster import cfs, until
from tests.system.console import chromium, show, sign_in_link, visit


@pytest.fixture(scope="module")
def pair(cluster):
    with cluster.mounted(cluster.mount.with_name("rival")) as second:
        yield cluster.mount, second


@pytest.mark.acceptance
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


def cost_of(pair, work):
    """Return the requests of both mounts and the commits of the cluster during some work."""
    mounts = [BenchMount(mount) for mount in pair]
    before = [mount.settle() for mount in mounts]
    work()
    after = [mount.settle() for mount in mounts]
    rpcs = [sum(sum(one.requests.values()) for one in counts) for counts in (before, after)]
    return rpcs[1] - rpcs[0], after[0].commits - before[0].commits


def cost_of_dataset(pair, files):
    """Return the requests and commits for each file, when one mount reads the other's new files."""
    views = [mount / f"dataset-{files}" for mount in pair]
    views[0].mkdir()
    plan = dataset_read(views, Options(blocks=1, files=files, seconds=1, jobs=1))
    with ThreadPoolExecutor(len(plan.participants)) as loaders:
        steps = [loader.steps for loader in plan.participants]
        rpcs, commits = cost_of(pair, lambda: list(loaders.map(list, steps)))
    return rpcs / files, commits / files


@pytest.mark.acceptance
def test_a_lookup_brings_the_layout(pair):
    rpcs, _ = cost_of_dataset(pair, 100)
    assert rpcs < 1.7


@pytest.mark.acceptance
def test_finished_files_are_released_together(pair):
    """The first recalls and the cluster's own work take 20 to 50 commits, whatever the count."""
    _, commits = cost_of_dataset(pair, 400)
    assert commits < 0.25


def test_a_handoff_takes_four_requests_and_two_commits(pair):
    """Level 6 takes eight and four. The margins are for attempts to take the delegation."""
    views = [mount / "handoffs" for mount in pair]
    views[0].mkdir()
    (publisher,) = handoff(views, Options(blocks=1, files=1, seconds=1, jobs=1)).participants
    list(islice(publisher.steps, 10))
    rpcs, commits = cost_of(pair, lambda: list(islice(publisher.steps, 60)))
    assert rpcs < 60 * 6
    assert commits < 60 * 3.2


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


def admin(cluster, *words):
    return cfs(*words, "--dir", cluster.state / "admin").stdout


def test_explain_shows_the_writer_whose_lease_it_recalls(cluster, pair):
    with (pair[0] / "written").open("wb", buffering=0) as file:
        os.fsync(file)
        file.write(b"dirty")
        with ThreadPoolExecutor(1) as threads:
            explained = threads.submit(admin, cluster, "explain", "/written", "--json")
            while wait([explained], timeout=0.1).not_done:  # an idle lease would be returned
                os.pwrite(file.fileno(), b"dirty", 0)
        report = json.loads(explained.result())
    assert ["WRITE lease" in holder["holds"] for holder in report["holders"]] == [True]
    assert (report["size"], report["handovers"]) == (5, [])


@contextmanager
def contended(cluster, pair, name):
    """Pass a file between two mounts, and leave the second waiting for a lock of the first."""
    for turn in range(6):
        with (pair[turn % 2] / name).open("a") as file:
            file.write("line\n")

    def is_wanted():
        report = json.loads(admin(cluster, "explain", f"/{name}", "--json"))
        return "flock" in [waiter["wants"] for waiter in report["waiters"]]

    with (
        (pair[1] / name).open() as second,
        ThreadPoolExecutor(1) as pool,
        (pair[0] / name).open() as first,
    ):
        fcntl.flock(first, fcntl.LOCK_EX)
        pool.submit(fcntl.flock, second, fcntl.LOCK_EX)
        until(is_wanted, seconds=60, what="the second mount waits for the lock")
        yield


def test_explain_and_top_show_who_holds_and_wants_a_file(cluster, pair):
    with contended(cluster, pair, "wanted"):
        text = admin(cluster, "explain", pair[0] / "wanted")
        assert "/wanted" in admin(cluster, "admin", "top", "--contended")
    (holder,) = re.findall(r"held by (.*): .*flock", text)
    (waiter,) = re.findall(r"wanted by (.*): flock, for \d", text)
    assert holder != waiter
    assert int(re.search(r"changed hands (\d+) times in the last minute", text)[1]) >= 5


@pytest.mark.acceptance
def test_the_console_shows_who_holds_and_wants_a_file(cluster, pair):
    name, link = "<b>wanted", sign_in_link(cluster, "ann", "operator")["link"]
    phone = {"viewport": {"width": 375, "height": 700}}
    with chromium() as browser, visit(browser, link, **phone) as page:
        with contended(cluster, pair, name):
            show(page, "contention")
            page.get_by_role("link", name=f"/{name}").click()
            page.locator('td[data-label="Wants"]', has_text="flock").wait_for()
            page.locator('td[data-label="Holds"]', has_text="flock").wait_for()
            assert page.evaluate("() => document.documentElement.scrollWidth") <= 375
        page.get_by_label("Path").fill("/")
        page.keyboard.press("Enter")
        page.get_by_role("link", name="/", exact=True).wait_for()
