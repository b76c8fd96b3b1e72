"""The runbook for maintenance works under write load."""

import json

import pytest

from tests.system import redundancy
from tests.system.cluster import cfs, until
from tests.system.conftest import running
from tests.system.runbook import runbook
from tests.system.under_load import WAIT_S, audited, kill, start, under_load

pytestmark = pytest.mark.acceptance


def node(cluster, *words, **options):
    return cfs("node", *words, "--dir", cluster.state / "admin", **options)


def states(cluster):
    return {node["name"]: node["state"] for node in cluster.status()["nodes"]}


def wait_for_state(cluster, name, state):
    until(lambda: states(cluster)[name] == state, seconds=WAIT_S, what=f"{name} is {state}")


def test_a_machine_hands_over_and_is_not_rebuilt_until_its_time_is_over(tmp_path):
    options = ("--shards", 2, "--groups", 8, "--storage", 4)
    with running(tmp_path, *options) as cluster, under_load(cluster) as load:
        node(cluster, "set", "storage1", "--domain", "meta1")  # one machine
        cluster.settle(seconds=WAIT_S)
        until(lambda: cluster.leads()["meta1"], seconds=WAIT_S, what="meta1 leads a group")
        with runbook("nodes.md", cluster) as step:
            step("--for 2h")
            assert not cluster.leads().get("meta1")
            for other, outcome in (("meta2", "no quorum"), ("storage2", "would be unreadable")):
                refused = node(cluster, "maintenance", other, "--for", "1h", check=False)
                assert outcome in refused.stderr
            load.crash("meta2")  # a new root leader knows the window too
            until(
                lambda: len(cluster.status()["problems"]) == 1, seconds=WAIT_S, what=cluster.status
            )
            redundancy.admin(cluster, "set", "grace_s", 1)
            kill(cluster, "meta1", "storage1")
            wait_for_state(cluster, "storage1", "down")
            for _ in range(4):  # several times grace_s
                load.progress()
                assert states(cluster)["storage1"] == "down"
            step("status")
            redundancy.admin(cluster, "set", "grace_s", 600)
            start(cluster, "meta1", "storage1")
            wait_for_state(cluster, "storage1", "in")
            step("--end")
        until(lambda: cluster.leads().get("meta1"), seconds=WAIT_S, what="meta1 leads again")
        until(lambda: cluster.status()["health"] == "ok", seconds=WAIT_S, what=cluster.status)

        node(cluster, "maintenance", "storage4", "--for", "1h")
        listed = node(cluster, "maintenance", "--json").stdout
        assert [window["nodes"] for window in json.loads(listed)] == [["storage4"]]
        kill(cluster, "storage4")
        redundancy.admin(cluster, "set", "grace_s", 10)
        node(cluster, "maintenance", "storage4", "--for", "5s", "--detach")
        wait_for_state(cluster, "storage4", "out")
        assert node(cluster, "maintenance").stdout == "no machine is in maintenance\n"
        assert len(audited(cluster, "maintenance_start")) == 3
        assert len(audited(cluster, "maintenance_end")) == 1
