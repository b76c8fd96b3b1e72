"""A node stays while a mount of its cluster on this machine has ended and still stores."""

import pytest
import trio
import trio.testing

from cfs.fs.node import processes, stopping
from cfs.fs.node.daemons import Daemon


def test_a_node_waits_for_mounts_of_its_own_cluster_that_store(tmp_path, monkeypatch):
    clusters = {"node": b"a", "storing": b"a", "in use": b"a", "another's": b"b", "ended": b"a"}
    pids = {tmp_path / name: pid for pid, name in enumerate(clusters, 10)}
    found = [
        Daemon(pid=pid, mountpoint="/m", directory=directory, arguments=[])
        for directory, pid in pids.items()
        if directory.name != "node"
    ]
    ends = 0.0

    def alive(pid):
        return pid != pids[tmp_path / "ended"] and (
            pid != pids[tmp_path / "storing"] or trio.current_time() < ends
        )

    async def at_once(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)  # whose time the clock does not know
    monkeypatch.setattr(stopping, "all_daemons", lambda: found)
    monkeypatch.setattr(stopping, "_cluster", lambda directory: clusters[directory.name])
    monkeypatch.setattr(stopping, "is_connected", lambda pid: pid == pids[tmp_path / "in use"])
    monkeypatch.setattr(processes, "alive", alive)

    async def main():
        nonlocal found, ends
        ends = trio.current_time() + 30
        await stopping.mounts_stored(tmp_path / "node")
        assert ends <= trio.current_time() < ends + 2 * stopping._POLL_S
        ends = trio.current_time() + 1000
        began = trio.current_time()
        await stopping.mounts_stored(tmp_path / "node")
        assert trio.current_time() - began == pytest.approx(stopping.PATIENCE_S)
        began, found = trio.current_time(), [d for d in found if d.directory.name == "another's"]
        await stopping.mounts_stored(tmp_path / "node")
        assert trio.current_time() == began

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
