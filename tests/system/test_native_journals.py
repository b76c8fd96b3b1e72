"""Databases keep the commits that the engines of killed metadata nodes have acknowledged."""

import os
import signal
import threading

import pytest

from cfs.cli.commands.status import fetch
from cfs.fs.node.processes import running
from tests.system import committers, test_databases
from tests.system.cluster import until

GROUPS = 16
OPTIONS = ("--storage", 1)
WAIT_S = 180
site = test_databases.site


def stored_natively(cluster):
    beats = [node.heartbeat for node in fetch(cluster.state / "admin").nodes if node.heartbeat]
    return sum(beat.counters.get("engine_journal_records", 0) for beat in beats)


def test_synced_appends_reach_the_engines(cluster):
    page, path = os.urandom(4096), cluster.mount / "appended"
    with path.open("wb", buffering=0) as file:

        def append():
            for _ in range(50):
                file.write(page)
                os.fsync(file)
            return stored_natively(cluster)

        until(append, seconds=WAIT_S, what="a record in the engine")
        assert path.read_bytes() == page * (file.tell() // len(page))


@pytest.mark.acceptance
def test_no_commit_is_lost_when_nodes_and_mounts_die_together(site, monkeypatch):
    if (programs := committers.postgres_programs()) is None:
        pytest.skip("needs postgresql")
    cluster, (one, two) = site.cluster, site.mounts
    monkeypatch.setattr(test_databases, "PAUSE_S", 0.005)
    site.add_postgres(programs)
    site.add("sqlite-wal", [two / "db"])

    def await_the_engines():
        site.await_progress()
        before = stored_natively(cluster)
        until(lambda: stored_natively(cluster) > before, seconds=WAIT_S, what="native records")

    supervisor = threading.Thread(target=site.supervise)
    supervisor.start()
    try:
        metas = cluster.nodes("meta")
        for victims in (*([name] for name in metas), metas):
            await_the_engines()
            # The mounts go first, so that they commit nothing and only the records remain.
            for pid in [site.daemon(one), site.daemon(two), *map(cluster.pid, victims)]:
                os.kill(pid, signal.SIGKILL)
            if victims != metas:
                site.await_progress()
            until(
                lambda v=victims: not any(running(cluster.state / n) for n in v),
                seconds=WAIT_S,
                what="the exit",
            )
            cluster.up()
        await_the_engines()
    finally:
        site.calm.set()
        supervisor.join()
    site.check_commits()
    logs = "".join(path.read_text() for path in cluster.state.glob("meta*/log/*.log"))
    assert "journal_replayed" in logs
    assert "journal_record_invalid" not in logs
