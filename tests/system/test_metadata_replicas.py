"""The runbook for five metadata replicas, on real processes under write load."""

import json

import pytest

from cfs.cli.commands.status import fetch
from tests.system.cluster import cfs, until
from tests.system.conftest import running
from tests.system.console import chromium, confirm, show, sign_in_link, visit
from tests.system.runbook import runbook
from tests.system.under_load import WAIT_S, kill, start, under_load

OPTIONS = ("--meta", 5, "--storage", 3, "--profile", "1+2", "--shards", 2, "--groups", 8)


def admin(cluster, *words):
    done = cfs("admin", *words, "--json", "--dir", cluster.state / "admin", check=False)
    return json.loads(done.stdout)


def quorum_check(cluster):
    return next(c for c in admin(cluster, "preflight")["checks"] if c["name"] == "quorum")


def wait_for_replicas(cluster, count):
    """Wait until the cluster is healthy, and exactly `count` nodes hold each Raft group.

    The root group's preferred voter must lead it too. After a restart, the cluster can be healthy
    before that node gets its leadership back, and then it waits for new heartbeats once more.
    """
    seen = []

    def reached():
        status = fetch(cluster.state / "admin", timeout_s=WAIT_S)
        held = [load.group for n in status.nodes if n.heartbeat for load in n.heartbeat.groups]
        seen[:] = status.problems, sorted(held), status.leader
        if status.leader != status.map.groups[0].voters[0]:
            return False
        counts = {held.count(group.group) for group in status.map.groups}
        return (status.health, status.meta_survives, counts) == ("ok", count // 2, {count})

    until(reached, seconds=WAIT_S, what=lambda: seen)


def root_leader(cluster):
    status = cluster.status()
    return next(n["name"] for n in status["nodes"] if n["node_id"] == status["root_leader"])


@pytest.mark.acceptance
def test_five_replicas_survive_two_failures_and_go_back_to_three(tmp_path):
    with running(tmp_path, *OPTIONS) as cluster:
        cluster.settle(seconds=WAIT_S)
        warning = quorum_check(cluster)
        assert warning["result"] == "warn"
        assert warning["detail"].endswith("metadata is the weaker")
        with under_load(cluster) as load, runbook("shards.md", cluster) as step:
            step("status")
            leader = root_leader(cluster)
            step("meta_replicas 5")
            load.crash(leader)
            wait_for_replicas(cluster, 5)
            step("status")
            assert quorum_check(cluster)["result"] == "pass"

            lost = sorted(cluster.leads(), key=cluster.leads().get)[-2:]
            kill(cluster, *lost)
            load.progress()
            for number in range(8):  # top-level directories spread over the shards
                (cluster.mount / f"d{number}").mkdir()
            cfs("sync", cluster.mount)
            start(cluster, *lost)
            wait_for_replicas(cluster, 5)

            leader = root_leader(cluster)
            step("meta_replicas 3")
            load.crash(leader)
            wait_for_replicas(cluster, 3)

        link = sign_in_link(cluster, "ann", "administrator")["link"]
        with chromium() as browser, visit(browser, link, outage=True) as page:
            show(page, "nodes")
            page.get_by_text("Metadata is the weaker").wait_for()
            command = confirm(page, page.get_by_role("button", name="Keep 5 replicas"))
            assert "admin set meta_replicas 5" in command
            page.get_by_text("keeps 5 replicas").wait_for()
        wait_for_replicas(cluster, 5)
        audit = cfs("admin", "audit", "--dir", cluster.state / "admin").stdout
        assert audit.count("meta_replicas") == 3, audit
